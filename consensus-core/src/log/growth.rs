//! Keeps the cost of snapshots and checkpoints proportional to the bytes written.
//!
//! A state is rewritten only after the log has grown by a multiple of the state's size
//! [Ongaro14 §5.1.3]. With the default, each byte of commands causes two thirds of a byte of
//! snapshot if the state's size is constant, and five thirds if every command adds to the state.

/// The default growth of the log between two snapshots, in percent of the last one's size.
pub(crate) const PERCENT_DEFAULT: u8 = 150;

/// Writing a smaller state costs little more than the syncs that any write takes.
const STATE_BYTES_MIN: u64 = 1 << 20;

/// The bytes of log that must follow a snapshot of `state_bytes` before the next one. Zero for a
/// small state, for which the configured interval alone decides.
pub(crate) fn before_rewrite(state_bytes: u64, percent: u8) -> usize {
    if state_bytes < STATE_BYTES_MIN {
        return 0;
    }
    let bytes = (state_bytes / 100).saturating_mul(percent.into());
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// [`before_rewrite`] with the default percentage.
pub(crate) fn by_default(state_bytes: usize) -> usize {
    before_rewrite(state_bytes as u64, PERCENT_DEFAULT)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The worst case: every command adds all its bytes to the state.
    #[test]
    fn log_and_snapshots_take_less_than_three_bytes_per_byte_of_commands() {
        let (mut commands, mut snapshots) = (0, 0);
        while commands < 1 << 40 {
            commands += by_default(commands).max(64 << 20);
            snapshots += commands;
            assert!(commands + snapshots < 3 * commands, "at {commands} bytes");
        }
    }
}
