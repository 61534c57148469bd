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
enum Write {
    Whole,
    /// Only this many bytes are written.
    Part(usize),
    NoSpace,
    /// This many bytes are written, then the process is killed.
    Last(usize),
}

/// The armed faults.
#[derive(Clone, Debug, Default)]
struct State {
    /// Number of syncs until one fails. Later ones falsely succeed.
    sync_fails: Option<u64>,
    /// Number of writes until the disk becomes full in the middle of one.
    write_fills: Option<u64>,
    full: bool,
    slower: Duration,
    /// If set, the process is killed after this percentage of the next write.
    kill_at_percent: Option<usize>,
}

impl State {
    /// Returns whether the previous fault was still pending.
    fn command(&mut self, text: &str) -> Result<bool, String> {
        let waited = self.sync_fails.is_some() || self.write_fills.is_some();
        let words: Vec<_> = text.split_whitespace().collect();
        let count = |word: &str| match word.parse() {
            Ok(count) if count > 0 => Ok(Some(count)),
            _ => Err(format!("`{word}` is not a count")),
        };
        match words[..] {
            ["eio", nth] => self.sync_fails = count(nth)?,
            ["enospc", nth] => self.write_fills = count(nth)?,
            ["slow", delay] => self.slower = duration(delay).map_err(|error| error.to_string())?,
            ["torn"] => self.kill_at_percent = Some(50),
            ["lost"] => self.kill_at_percent = Some(0),
            ["well"] => *self = Self::default(),
            // These clear one fault and leave the others armed.
            ["well", "eio"] => return Ok(self.sync_fails.take().is_some()),
            ["well", "enospc"] => {
                self.full = false;
                return Ok(self.write_fills.take().is_some());
            }
            ["well", "slow"] => {
                self.slower = Duration::ZERO;
                return Ok(false);
            }
            _ => return Err(format!("`{text}` is not a disk command")),
        }
        Ok(waited)
    }

    fn write(&mut self, length: usize) -> Write {
        if let Some(share) = self.kill_at_percent {
            return Write::Last(length * share / 100);
        }
        if self.full {
            return Write::NoSpace;
        }
        match self.write_fills.as_mut() {
            Some(remaining) if *remaining <= 1 => {
                self.full = true;
                self.write_fills = None;
                // Like a real disk: writes some of the bytes, and fails for the rest.
                if length > 1 {
                    Write::Part(length / 2)
                } else {
                    Write::NoSpace
                }
            }
            Some(remaining) => {
                *remaining -= 1;
                Write::Whole
            }
            None => Write::Whole,
        }
    }

    /// Whether this sync fails.
    fn sync(&mut self) -> bool {
        match self.sync_fails.as_mut() {
            Some(remaining) if *remaining <= 1 => {
                self.sync_fails = None;
                true
            }
            Some(remaining) => {
                *remaining -= 1;
                false
            }
            None => false,
        }
    }
}

/// The operating system's files with injected faults.
#[derive(Clone, Debug, Default)]
pub(crate) struct BreakableFiles(Arc<Mutex<State>>);

impl BreakableFiles {
    /// Executes a supervisor command: `eio 50`, `enospc 50`, `slow 20ms`, `torn`, `lost`, `well` to
    /// clear all faults, or `well eio` to clear one. Returns whether the previous fault was still
    /// pending.
    ///
    /// # Errors
    /// If the command is invalid. Nothing has changed in that case.
    pub(crate) fn command(&self, text: &str) -> Result<bool, String> {
        self.state().command(text)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl FileFaults for BreakableFiles {
    fn before(&self, operation: FileOperation, _: &Path) -> io::Result<()> {
        match operation {
            FileOperation::Create | FileOperation::Allocate if self.state().full => {
                Err(Errno::NOSPC.into())
            }
            FileOperation::Sync if self.state().sync() => Err(Errno::IO.into()),
            FileOperation::Sync => {
                let delay = self.state().slower;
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
        let verdict = self.state().write(bytes.len());
        match verdict {
            Write::Whole => file.write_at(bytes, offset),
            Write::Part(taken) => file.write_at(&bytes[..taken], offset),
            Write::NoSpace => Err(Errno::NOSPC.into()),
            Write::Last(taken) => {
                file.write_at(&bytes[..taken], offset)?;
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

    fn armed(command: &str) -> State {
        let mut state = State::default();
        state.command(command).expect("a command");
        state
    }

    #[test]
    fn the_periodic_write_of_the_lineage_uses_up_no_fault() {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let files = BreakableFiles::default();
        files.command("eio 1").expect("a command");
        let sync = |name| files.create(&directory.path().join(name))?.sync();
        assert!(sync("lineage.tmp").is_ok());
        assert!(sync("1.wal").is_err());
    }

    #[test]
    fn nth_sync_fails_and_later_syncs_falsely_succeed() {
        let mut state = armed("eio 3");
        let failed: Vec<_> = (0..5).map(|_| state.sync()).collect();
        assert_eq!(failed, [false, false, true, false, false]);
    }

    #[test]
    fn nth_write_is_partial_and_the_disk_stays_full_until_freed() {
        let mut state = armed("enospc 2");
        assert_eq!(state.write(10), Write::Whole);
        assert_eq!(state.write(10), Write::Part(5));
        assert_eq!(state.write(5), Write::NoSpace);
        assert_eq!(state.command("well"), Ok(false), "the fault was injected");
        assert_eq!(state.write(5), Write::Whole);
    }

    #[test]
    fn fault_that_ends_before_taking_effect_is_reported() {
        for command in ["eio 2", "enospc 2"] {
            let mut state = armed(command);
            state.sync();
            state.write(10);
            assert_eq!(state.command("well"), Ok(true), "{command}");
            assert_eq!(state.command("well"), Ok(false), "{command}");
        }
    }

    #[test]
    fn a_fault_that_ends_leaves_the_others() {
        let mut state = armed("eio 5");
        for command in ["enospc 5", "slow 20ms", "well slow", "well enospc"] {
            state.command(command).expect("a command");
        }
        assert_eq!((state.slower, state.write_fills), (Duration::ZERO, None));
        assert_eq!(state.command("well eio"), Ok(true), "not injected yet");
    }

    #[test]
    fn torn_write_stores_half_and_lost_write_stores_nothing() {
        assert_eq!(armed("torn").write(10), Write::Last(5));
        assert_eq!(armed("lost").write(10), Write::Last(0));
    }

    #[test]
    fn invalid_command_is_named_and_changes_nothing() {
        let mut state = armed("slow 20ms");
        for invalid in ["eio", "eio 0", "eio x", "slow 20", "burn", ""] {
            assert!(state.command(invalid).is_err(), "{invalid}");
        }
        assert_eq!(state.slower, Duration::from_millis(20));
    }
}
