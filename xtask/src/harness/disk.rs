//! Disk fault injection below the WAL. Wraps the real file system, and injects errors, delays and
//! crashes on the supervisor's command. Needs no privileges or external tools.

use consensus_core::{
    fault::duration,
    platform::{FileFaults, FileOperation},
    storage::wal::LogFile,
};
use rustix::{
    io::Errno,
    process::{Signal, getpid, kill_process},
};
use std::{
    io,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// The result of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WriteOutcome {
    Complete,
    /// Only this many bytes are written.
    Partial(usize),
    NoSpace,
    /// This many bytes are written, then the process is killed.
    CrashAfter(usize),
}

/// The armed faults.
#[derive(Clone, Debug, Default)]
struct ArmedFaults {
    /// Number of syncs until one fails. Later ones falsely succeed.
    syncs_until_failure: Option<u64>,
    /// Number of writes until the disk becomes full in the middle of one.
    writes_until_full: Option<u64>,
    is_full: bool,
    sync_delay: Duration,
    /// If set, the process is killed after this percentage of the next write.
    kill_at_percent: Option<usize>,
}

impl ArmedFaults {
    /// Returns whether the previous fault was still pending.
    fn apply_command(&mut self, text: &str) -> Result<bool, String> {
        let was_pending = self.syncs_until_failure.is_some() || self.writes_until_full.is_some();
        let words: Vec<_> = text.split_whitespace().collect();
        let parse_count = |word: &str| match word.parse() {
            Ok(count) if count > 0 => Ok(Some(count)),
            _ => Err(format!("`{word}` is not a count")),
        };
        match words[..] {
            ["eio", nth] => self.syncs_until_failure = parse_count(nth)?,
            ["enospc", nth] => self.writes_until_full = parse_count(nth)?,
            ["slow", delay] => {
                self.sync_delay = duration(delay).map_err(|error| error.to_string())?
            }
            ["torn"] => self.kill_at_percent = Some(50),
            ["lost"] => self.kill_at_percent = Some(0),
            ["well"] => *self = Self::default(),
            // These clear one fault and leave the others armed.
            ["well", "eio"] => return Ok(self.syncs_until_failure.take().is_some()),
            ["well", "enospc"] => {
                self.is_full = false;
                return Ok(self.writes_until_full.take().is_some());
            }
            ["well", "slow"] => {
                self.sync_delay = Duration::ZERO;
                return Ok(false);
            }
            _ => return Err(format!("`{text}` is not a disk command")),
        }
        Ok(was_pending)
    }

    fn next_write_outcome(&mut self, length: usize) -> WriteOutcome {
        if let Some(percent) = self.kill_at_percent {
            return WriteOutcome::CrashAfter(length * percent / 100);
        }
        if self.is_full {
            return WriteOutcome::NoSpace;
        }
        match self.writes_until_full.as_mut() {
            Some(remaining_count) if *remaining_count <= 1 => {
                self.is_full = true;
                self.writes_until_full = None;
                // Like a real disk: writes some of the bytes, and fails for the rest.
                if length > 1 { WriteOutcome::Partial(length / 2) } else { WriteOutcome::NoSpace }
            }
            Some(remaining_count) => {
                *remaining_count -= 1;
                WriteOutcome::Complete
            }
            None => WriteOutcome::Complete,
        }
    }

    /// Whether this sync fails.
    fn next_sync_fails(&mut self) -> bool {
        match self.syncs_until_failure.as_mut() {
            Some(remaining_count) if *remaining_count <= 1 => {
                self.syncs_until_failure = None;
                true
            }
            Some(remaining_count) => {
                *remaining_count -= 1;
                false
            }
            None => false,
        }
    }
}

/// The operating system's files with injected faults.
#[derive(Clone, Debug, Default)]
pub(crate) struct FaultInjectingFiles(Arc<Mutex<ArmedFaults>>);

impl FaultInjectingFiles {
    /// Executes a supervisor command: `eio 50`, `enospc 50`, `slow 20ms`, `torn`, `lost`, `well` to
    /// clear all faults, or `well eio` to clear one. Returns whether the previous fault was still
    /// pending.
    ///
    /// # Errors
    /// If the command is invalid. Nothing has changed in that case.
    pub(crate) fn apply_command(&self, text: &str) -> Result<bool, String> {
        self.state().apply_command(text)
    }

    fn state(&self) -> MutexGuard<'_, ArmedFaults> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FileFaults for FaultInjectingFiles {
    fn before_operation(&self, operation: FileOperation, _: &Path) -> io::Result<()> {
        match operation {
            FileOperation::Create | FileOperation::Allocate if self.state().is_full => {
                Err(Errno::NOSPC.into())
            }
            FileOperation::Sync if self.state().next_sync_fails() => Err(Errno::IO.into()),
            FileOperation::Sync => {
                let delay = self.state().sync_delay;
                std::thread::sleep(delay);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// A node rewrites its lineage on a timer, and survives a failure of that write. A fault that
    /// was used up there would be reported as a fault of the log.
    fn affects(&self, path: &Path) -> bool {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        !name.contains("lineage")
    }

    fn write(&self, file: &dyn LogFile, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let outcome = self.state().next_write_outcome(bytes.len());
        match outcome {
            WriteOutcome::Complete => file.write_at(bytes, offset),
            WriteOutcome::Partial(written_bytes) => file.write_at(&bytes[..written_bytes], offset),
            WriteOutcome::NoSpace => Err(Errno::NOSPC.into()),
            WriteOutcome::CrashAfter(written_bytes) => {
                file.write_at(&bytes[..written_bytes], offset)?;
                kill_process(getpid(), Signal::KILL)?;
                // The process is being killed; it must not write anything more.
                loop {
                    std::thread::park();
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::storage::wal::FileSystem as _;

    fn armed_with(command: &str) -> ArmedFaults {
        let mut state = ArmedFaults::default();
        state.apply_command(command).expect("a command");
        state
    }

    #[test]
    fn the_periodic_write_of_the_lineage_uses_up_no_fault() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let files = FaultInjectingFiles::default();
        files.apply_command("eio 1").expect("a command");
        let sync = |name| files.create(&directory.path().join(name))?.sync();
        assert!(sync("lineage.tmp").is_ok());
        assert!(sync("1.wal").is_err());
    }

    #[test]
    fn nth_sync_fails_and_later_syncs_falsely_succeed() {
        let mut state = armed_with("eio 3");
        let sync_failures: Vec<_> = (0..5).map(|_| state.next_sync_fails()).collect();
        assert_eq!(sync_failures, [false, false, true, false, false]);
    }

    #[test]
    fn nth_write_is_partial_and_the_disk_stays_full_until_freed() {
        let mut state = armed_with("enospc 2");
        assert_eq!(state.next_write_outcome(10), WriteOutcome::Complete);
        assert_eq!(state.next_write_outcome(10), WriteOutcome::Partial(5));
        assert_eq!(state.next_write_outcome(5), WriteOutcome::NoSpace);
        assert_eq!(state.apply_command("well"), Ok(false), "the fault was injected");
        assert_eq!(state.next_write_outcome(5), WriteOutcome::Complete);
    }

    #[test]
    fn fault_that_ends_before_taking_effect_is_reported() {
        for command in ["eio 2", "enospc 2"] {
            let mut state = armed_with(command);
            state.next_sync_fails();
            state.next_write_outcome(10);
            assert_eq!(state.apply_command("well"), Ok(true), "{command}");
            assert_eq!(state.apply_command("well"), Ok(false), "{command}");
        }
    }

    #[test]
    fn clearing_a_fault_leaves_other_faults_armed() {
        let mut state = armed_with("eio 5");
        for command in ["enospc 5", "slow 20ms", "well slow", "well enospc"] {
            state.apply_command(command).expect("a command");
        }
        assert_eq!((state.sync_delay, state.writes_until_full), (Duration::ZERO, None));
        assert_eq!(state.apply_command("well eio"), Ok(true), "not injected yet");
    }

    #[test]
    fn torn_write_stores_half_and_lost_write_stores_nothing() {
        assert_eq!(armed_with("torn").next_write_outcome(10), WriteOutcome::CrashAfter(5));
        assert_eq!(armed_with("lost").next_write_outcome(10), WriteOutcome::CrashAfter(0));
    }

    #[test]
    fn invalid_command_is_named_and_changes_nothing() {
        let mut state = armed_with("slow 20ms");
        for invalid_command in ["eio", "eio 0", "eio x", "slow 20", "burn", ""] {
            assert!(state.apply_command(invalid_command).is_err(), "{invalid_command}");
        }
        assert_eq!(state.sync_delay, Duration::from_millis(20));
    }
}
