//! A state machine whose state grows with its commands.

use bytes::Bytes;
use consensus_core::{Index, StateMachine};

/// Stores every command.
#[derive(Default)]
pub struct CommandHistory(pub Vec<Bytes>);

impl StateMachine for CommandHistory {
    fn apply(&mut self, _: Index, command: &[u8]) -> Bytes {
        self.0.push(Bytes::copy_from_slice(command));
        Bytes::new()
    }

    type Snapshot = std::vec::IntoIter<Bytes>;

    fn snapshot(&self) -> Self::Snapshot {
        self.0.clone().into_iter()
    }

    fn restore(&mut self, chunks: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
        self.0 = chunks.collect();
        Ok(())
    }
}
