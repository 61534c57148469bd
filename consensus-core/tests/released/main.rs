//! API compatibility: programs written against the first release still compile.
//!
//! A public struct with public fields only gets no new field, for literals name them all; a public enum without
//! `#[non_exhaustive]` gets no new variant. A rename leaves the old name behind, and a line here that uses it.
#![allow(deprecated, unused, clippy::all, clippy::unwrap_used)]

mod contract;
mod node;
mod service;
mod simulator;
mod storage;

mod front {
    use consensus_core::*;
    fn contract(it: Contract) {
        match it {
            Contract::Register => {}
            Contract::ReplicatedLog => {}
            Contract::AtomicCommit => {}
        }
    }
    fn ballot(it: Ballot) {
        let Ballot { round, node, boot } = it;
    }
    fn early(it: Early) {
        match it {
            Early::Authority(_) => {}
            Early::Campaign => {}
            Early::QuorumHolds => {}
            Early::LeaseHolds => {}
        }
    }
    fn tick(it: Tick) {
        let Tick { epoch, led } = it;
    }
    fn input<P: Protocol>(it: Input<P>) {
        match it {
            Input::Start => {}
            Input::Receive { from, message } => {}
            Input::Request(_) => {}
            Input::Timer(_) => {}
            Input::Durable(_) => {}
            Input::Unreachable(_) => {}
            Input::Reclaim(_) => {}
        }
    }
    fn recover_error(it: RecoverError) {
        let RecoverError { lsn, reason } = it;
    }
    fn violation(it: Violation) {
        let Violation { property, detail } = it;
    }
}

mod bank {
    use consensus_core::bank::*;
    fn update(it: Update) {
        let Update { node, account, delta } = it;
    }
    fn operation(it: Operation) {
        match it {
            Operation::Transfer { age, updates, note } => {}
            Operation::Audit {} => {}
        }
    }
    fn outcome(it: Outcome) {
        match it {
            Outcome::Committed { transaction } => {}
            Outcome::Aborted { transaction, reason } => {}
            Outcome::Holdings { node, changed, prepared, locks } => {}
        }
    }
    fn work(it: Work) {
        let Work { age, updates, note } = it;
    }
}

mod fault {
    use consensus_core::fault::*;
    fn target(it: Target) {
        match it {
            Target::Node(_) => {}
            Target::Leader => {}
            Target::Follower => {}
            Target::Coordinator => {}
            Target::Participant => {}
            Target::Majority => {}
        }
    }
    fn part(it: Part) {
        match it {
            Part::Head => {}
            Part::Middle => {}
            Part::Tail => {}
            Part::HardState => {}
        }
    }
    fn bad_certificate(it: BadCertificate) {
        match it {
            BadCertificate::Untrusted => {}
            BadCertificate::Expired => {}
            BadCertificate::WrongId => {}
            BadCertificate::WrongCluster => {}
        }
    }
    fn when(it: When) {
        match it {
            When::Start => {}
            When::At(_) => {}
            When::Nth(_) => {}
        }
    }
    fn fault_spec(it: FaultSpec) {
        let FaultSpec { fault, when, lasting } = it;
    }
}

mod kv {
    use consensus_core::kv::*;
    fn operation(it: Operation) {
        match it {
            Operation::Get { key } => {}
            Operation::Put { key, value } => {}
            Operation::CompareAndSet { key, expected, value } => {}
            Operation::WhoLeads {} => {}
        }
    }
    fn outcome(it: Outcome) {
        match it {
            Outcome::Value { position, version, value } => {}
            Outcome::Written { position, version } => {}
            Outcome::Mismatch { position, version } => {}
            Outcome::Leader { node } => {}
        }
    }
}

mod session {
    use consensus_core::session::*;
    fn admission(it: Admission) {
        match it {
            Admission::Executed => {}
            Admission::Repeated => {}
            Admission::Expired => {}
        }
    }
}

#[cfg(all(feature = "runtime", feature = "sim"))]
mod renamed_methods {
    use consensus_core::{
        LogClock, StateMachine, Tick,
        runtime::{ManageError, Shared, SnapshotReports},
        sim::MachineTest,
    };

    fn former_names<S: StateMachine + 'static>(
        mut clock: LogClock,
        tick: Tick,
        reports: SnapshotReports,
        test: MachineTest<S>,
    ) {
        clock.hear(tick);
        reports.ask_for_one();
        let _ = test.shown_by(|_| "state");
    }

    #[test]
    fn former_names_forward() {
        assert!(ManageError::ChangePending.is_passing());
        assert!(!ManageError::Impossible.is_passing());
        assert_eq!(Shared::new(7).look(|state| *state), 7);
    }
}
