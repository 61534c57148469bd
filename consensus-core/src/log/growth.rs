//! Keeps the cost of snapshots and checkpoints proportional to the bytes written.
//!
//! A state is rewritten only after the log has grown by a multiple of the state's size
//! [Ongaro14 §5.1.3]. With the default, each byte of commands causes at most two thirds of a byte
//! of snapshot if the state's size is constant, and five thirds if every command adds to the state.

/// The default growth of the log between two snapshots, in percent of the last one's size.
pub(crate) const PERCENT_DEFAULT: u8 = 150;

/// Writing a smaller state costs little more than the syncs that any write takes.
const STATE_BYTES_MIN: u64 = 1 << 20;

/// The multiple of a medium-sized state that is logged between two of its snapshots. Snapshots then
/// take a fifth of the disk's bandwidth.
const MEDIUM_STATE_FACTOR: usize = 4;

/// The bytes of log that must follow a snapshot of `state_bytes` before the next one. Zero for a
/// small state, for which the configured interval alone decides.
fn log_bytes_before_rewrite(state_bytes: u64, growth_percent: u8) -> usize {
    if state_bytes < STATE_BYTES_MIN {
        return 0;
    }
    let bytes = (state_bytes / 100).saturating_mul(growth_percent.into());
    usize::try_from(bytes).unwrap_or(usize::MAX)
}

/// [`log_bytes_before_rewrite`] with the default percentage.
pub(crate) fn default_log_bytes_before_rewrite(state_bytes: usize) -> usize {
    log_bytes_before_rewrite(state_bytes as u64, PERCENT_DEFAULT)
}

/// [`log_bytes_before_rewrite`] for a service that takes a snapshot at most once per `interval_bytes` bytes.
///
/// The default percentage limits the disk space of a large state, at the cost of bandwidth. A state
/// of about the interval's size can afford a longer log, of up to four intervals. A percentage below
/// the default asks for a short log, and is followed exactly.
pub(crate) fn log_bytes_before_snapshot(
    state_bytes: u64,
    growth_percent: u8,
    interval_bytes: usize,
) -> usize {
    let proportional_bytes = log_bytes_before_rewrite(state_bytes, growth_percent);
    if proportional_bytes == 0 || growth_percent < PERCENT_DEFAULT {
        return proportional_bytes;
    }
    let capped_state_bytes =
        usize::try_from(state_bytes).map_or(interval_bytes, |bytes| bytes.min(interval_bytes));
    proportional_bytes.max(capped_state_bytes.saturating_mul(MEDIUM_STATE_FACTOR))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_medium_state_is_followed_by_four_times_its_size_up_to_four_intervals() {
        const MB: usize = 1_000_000;
        let thresholds_mb = |growth_percent| {
            [1, 10, 40, 64, 100, 200, 1_000].map(|state_mb| {
                log_bytes_before_snapshot((state_mb * MB) as u64, growth_percent, 64 * MB) / MB
            })
        };
        assert_eq!(thresholds_mb(150), [0, 40, 160, 256, 256, 300, 1_500]);
        assert_eq!(thresholds_mb(100), [0, 10, 40, 64, 100, 200, 1_000]);
        assert_eq!(thresholds_mb(0), [0; 7]);
        assert_eq!(log_bytes_before_snapshot(u64::MAX, 255, usize::MAX), usize::MAX);
    }

    /// The worst case: every command adds all its bytes to the state.
    #[test]
    fn log_and_snapshots_take_less_than_three_bytes_per_byte_of_commands() {
        let (mut command_bytes, mut snapshot_bytes) = (0, 0);
        while command_bytes < 1 << 40 {
            command_bytes += default_log_bytes_before_rewrite(command_bytes).max(64 << 20);
            snapshot_bytes += command_bytes;
            assert!(command_bytes + snapshot_bytes < 3 * command_bytes, "at {command_bytes} bytes");
        }
    }
}
