//! `recover` rejects a boot number that the records show to be used. Raft's records contain none.

use consensus_core::{
    Algorithm, Boot, Input, Lsn, Members, NodeId, Outlet, Stepper, Time, Token,
    contract::{atomic_commit, register, replicated_log},
    log::Commands,
};

struct NullOutlet;

impl<M, E> Outlet<M, E> for NullOutlet {
    fn message(&mut self, _: NodeId, _: M) {}
    fn event(&mut self, _: E) {}
    fn release(&mut self, _: Lsn) {}
}

const NODE: NodeId = NodeId(1);

fn assert_used_boot_is_rejected<P: Algorithm>(options: &P::Options, requests: &[P::Request]) {
    let config = P::config(options, &Members::new([NODE]).unwrap(), NODE).unwrap();
    let mut protocol = P::recover(config.clone(), Boot(2), []).unwrap();
    let (mut stepper, mut records) = (Stepper::new(Lsn::ZERO), Vec::new());
    for input in [Input::Start].into_iter().chain(requests.iter().cloned().map(Input::Request)) {
        let write_record = |lsn, record| records.push((lsn, record));
        stepper.settle(&mut protocol, Time::ZERO, [input], &mut NullOutlet, write_record);
    }
    let recovers = |boot| P::recover(config.clone(), Boot(boot), records.clone()).is_ok();
    // A host restarts a replicated log without a new boot number.
    let is_log = P::CONTRACT == consensus_core::Contract::ReplicatedLog;
    assert_eq!([1, 2, 3].map(recovers), [false, is_log, true], "{records:?}");
}

#[test]
fn a_ballot_is_not_reused() {
    let token = Token(1);
    let instance = register::Instance { key: "key".into(), version: register::Version(1) };
    let propose = register::Request::Propose { token, instance, value: "value".into() };
    assert_used_boot_is_rejected::<paxos::Paxos>(&Default::default(), &[propose]);
    let requests = [
        replicated_log::Request::TransferLeadership { token, to: Some(NODE) },
        replicated_log::Request::Propose { token: None, commands: Commands::one(b"command") },
    ];
    assert_used_boot_is_rejected::<multipaxos::MultiPaxos>(&Default::default(), &requests);
}

#[test]
fn a_transaction_id_is_not_reused() {
    use atomic_commit::{Request, Transaction, Vote};
    let transaction = Transaction { coordinator: NODE, boot: Boot(2), sequence: 1 };
    let requests = [
        Request::Begin { token: Token(1), work: vec![(NODE, "work".into())] },
        Request::Vote { transaction, vote: Vote::Yes { redo: "work".into() } },
    ];
    for one_phase in [false, true] {
        assert_used_boot_is_rejected::<twophase::TwoPhase>(
            &twophase::Options { one_phase, ..Default::default() },
            &requests,
        );
    }
    assert_used_boot_is_rejected::<threephase::ThreePhase>(&Default::default(), &requests);
}
