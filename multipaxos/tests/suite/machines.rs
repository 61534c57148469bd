//! State machines of applications in the simulator. More of them are in the tests of `raft`.

use bytes::Bytes;
use consensus_core::{
    Index, StateMachine,
    sim::{
        Chance, MachineTest, run_machine,
        suite::{is_long_tier, tier_seeds},
    },
};
use multipaxos::MultiPaxos;
use std::iter;

/// The newest commands, joined.
#[derive(Clone, Debug, Default)]
struct RecentCommands {
    text: String,
    /// Snapshots lack the last letter.
    truncates_snapshots: bool,
}

impl StateMachine for RecentCommands {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        self.text.extend(command.iter().map(|byte| char::from(*byte)));
        let excess_len = self.text.len().saturating_sub(40);
        self.text.drain(..excess_len);
        self.text.clone().into()
    }

    type Snapshot = iter::Once<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        let mut text = self.text.clone();
        if self.truncates_snapshots {
            text.pop();
        }
        iter::once(text.into())
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        let bytes = chunks.flatten().collect();
        self.text = String::from_utf8(bytes).map_err(|_| "no text")?;
        Ok(())
    }
}

fn random_command(rng: &mut Chance) -> Vec<u8> {
    vec![b'a' + rng.below(26) as u8; 1 + rng.below(5) as usize]
}

#[test]
fn a_correct_state_machine_passes_forty_seeds() {
    let totals = run_machine::<MultiPaxos, RecentCommands>(tier_seeds(0..40), random_command);
    println!("{} events, {:?}, {:?}", totals.events, totals.snapshots, totals.checks);
    if is_long_tier() {
        assert!(totals.snapshots.0 > 20, "{:?}", totals.snapshots);
        assert!(totals.checks["replicas have the same state"] > 1_000);
    }
}

#[test]
fn a_snapshot_that_drops_a_letter_is_found_within_five_seeds() {
    let truncating_machine =
        |_| RecentCommands { truncates_snapshots: true, ..RecentCommands::default() };
    let test = MachineTest::new(truncating_machine, random_command);
    let violation = (0..5).find_map(|seed| test.run::<MultiPaxos>(seed).violation);
    let violation = violation.expect("it survives 5 seeds");
    assert_eq!(violation.property, "snapshots restore the state", "{violation}");
}
