//! Admission of the ticks of a `LogClock`.

use super::*;
use consensus_core::{Decoder, Field, Tick};

/// Every command is a tick.
struct TickMachine;

impl StateMachine for TickMachine {
    fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn tick_in(&self, command: &[u8]) -> Option<Tick> {
        Tick::take(&mut Decoder::new(Bytes::copy_from_slice(command))).ok()
    }

    type Snapshot = std::iter::Empty<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        std::iter::empty()
    }

    fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        Ok(())
    }
}

#[test]
fn a_tick_from_a_future_epoch_never_enters_the_log() {
    for (term, is_admitted) in [(2, true), (3, true), (4, false), (u64::MAX, false)] {
        let mut node = Node::with_machine(1, TickMachine, Limits::default());
        node.deliver(Event::LeaderChanged { leader: Some(NodeId(1)), epoch: Epoch::of_term(3) });
        let (epoch, mut body) = (Epoch::of_term(term), Vec::new());
        Tick { epoch, led: 0 }.put(&mut body);
        let call_id = node.call(1, body.into());
        let is_proposed = matches!(node.outbox.requests.last(), Some(Request::Propose { .. }));
        assert_eq!(is_proposed, is_admitted, "term {term}");
        let rejection = (call_id, Answer::Refused(Refusal::Malformed));
        assert_eq!(node.outbox.answers.contains(&rejection), !is_admitted);
    }
}
