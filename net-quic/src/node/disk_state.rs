//! Binds a state that the application keeps on disk to the log from which it was built.
//!
//! After a restart, a node skips every command up to [`StateMachine::applied`]. With the state of
//! another log it would acknowledge those commands without applying them. Three checks prevent that:
//!
//! 1. A log on which no node has run has produced no state. That is a blank log, or one that was
//!    seeded by a restore, which leaves the file `unstarted`.
//! 2. A state that stores its owner names the group, the node and the disk ID of its log.
//! 3. While the node runs, the service stops if the group's log ends before the state does.
//!
//! A start does not compare the state with the end of the local log. A node applies entries that a
//! quorum has stored, so after a crash its own state may rightly be ahead of its own log. That log
//! may even be blank, so check 1 spares a state that names the blank log as its owner.

use super::{
    StartError,
    directory::{DataDirectory, replace_file},
};
use consensus_core::{
    DiskId, GroupId, Index, NodeId, StateMachine,
    storage::wal::{FileSystem, OpenError},
};
use std::{
    io::{self, ErrorKind},
    path::Path,
};

const UNSTARTED_FILE: &str = "unstarted";
const UNSTARTED_TEMP_FILE: &str = "unstarted.new";

/// The log from which a replica starts.
#[derive(Clone, Copy)]
pub(super) struct OpenedLog {
    pub(super) group: GroupId,
    pub(super) node: NodeId,
    pub(super) disk: DiskId,
    pub(super) is_blank: bool,
}

/// Records that the log in `dir` has entries, although no node has run on it.
pub(crate) fn mark_unstarted(files: &dyn FileSystem, dir: &Path) -> io::Result<()> {
    let text = b"No node has run on this directory yet.\n";
    replace_file(files, dir, (UNSTARTED_FILE, UNSTARTED_TEMP_FILE), text)
}

/// Checks that `machine` was built from `log`, and stores its owner if it has none. Does nothing
/// for a log that is not kept in a `directory`.
pub(super) fn bind(
    machine: &mut impl StateMachine,
    log: OpenedLog,
    directory: Option<&DataDirectory>,
) -> Result<(), StartError> {
    let Some(DataDirectory { files, dir }) = directory else {
        return Ok(());
    };
    let marker_path = dir.join(UNSTARTED_FILE);
    let map_io_error = |operation| {
        let file = marker_path.clone();
        move |source| OpenError::Io { operation, file, source }
    };
    let is_seeded = match files.read(&marker_path, 1 << 10) {
        Err(error) if error.kind() == ErrorKind::NotFound => false,
        read_result => read_result.map(|_| true).map_err(map_io_error("read"))?,
    };
    check_and_set_owner(machine, log, is_seeded).map_err(|(state_location, reason)| {
        StartError::ForeignState { state: state_location, dir: dir.clone(), reason }
    })?;
    if is_seeded {
        let remove_result = files.remove(&marker_path).and_then(|()| files.sync_dir(dir));
        remove_result.map_err(map_io_error("delete"))?;
    }
    Ok(())
}

/// The owner of a state. The text is stored, so it must never change.
pub(crate) fn format_owner(group: GroupId, node: NodeId, disk: DiskId) -> String {
    format!("group {group} of node {node} on disk {disk}")
}

/// The error is the state's location and the reason.
fn check_and_set_owner(
    machine: &mut impl StateMachine,
    log: OpenedLog,
    is_seeded: bool,
) -> Result<(), (String, String)> {
    let (applied_index, on_disk) = (machine.applied(), machine.on_disk());
    let reject = |reason| {
        let location = on_disk.as_ref().map(|state| state.location.clone());
        let location = location.unwrap_or_else(|| "the application's state on disk".to_owned());
        Err((location, reason))
    };
    let owner = format_owner(log.group, log.node, log.disk);
    let stored_owner = on_disk.as_ref().map(|state| state.owner.as_deref());
    let has_never_run = is_seeded || (log.is_blank && stored_owner != Some(Some(&owner)));
    // A state without commands is empty, whichever log it was opened for.
    if applied_index > Index::ZERO && has_never_run {
        return reject(format!(
            "it has applied entries up to {applied_index}, but no node has run on this directory"
        ));
    }
    let Some(stored_owner) = stored_owner else {
        return Ok(());
    };
    match stored_owner {
        Some(stored_owner) if stored_owner == owner => return Ok(()),
        Some(stored_owner) if applied_index > Index::ZERO => {
            return reject(format!("it belongs to {stored_owner}, and this is {owner}"));
        }
        _ => machine.set_owner(&owner),
    }
    match machine.on_disk().and_then(|state| state.owner) == Some(owner) {
        true => Ok(()),
        false => reject("`on_disk` does not return the owner that `set_owner` was given".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use consensus_core::OnDisk;

    struct TestMachine {
        applied: Index,
        on_disk: Option<OnDisk>,
    }

    impl StateMachine for TestMachine {
        fn apply(&mut self, _: Index, _: &[u8]) -> Bytes {
            Bytes::new()
        }

        fn applied(&self) -> Index {
            self.applied
        }

        fn on_disk(&self) -> Option<OnDisk> {
            self.on_disk.clone()
        }

        fn set_owner(&mut self, owner: &str) {
            self.on_disk = Some(OnDisk::new("state.db", Some(owner.to_owned())));
        }

        type Snapshot = std::iter::Empty<Bytes>;

        fn snapshot(&self) -> Self::Snapshot {
            std::iter::empty()
        }

        fn restore(&mut self, _: impl Iterator<Item = Bytes>) -> Result<(), &'static str> {
            Ok(())
        }
    }

    const LOG: OpenedLog =
        OpenedLog { group: GroupId(3), node: NodeId(2), disk: DiskId(0xab), is_blank: false };

    #[test]
    fn a_state_that_stores_its_owner_opens_only_with_its_own_log() {
        let mut machine =
            TestMachine { applied: Index(5), on_disk: Some(OnDisk::new("state.db", None)) };
        assert_eq!(check_and_set_owner(&mut machine, LOG, false), Ok(()));
        let owner = "group 3 of node 2 on disk 000000000000000000000000000000ab";
        assert_eq!(machine.on_disk().unwrap().owner.as_deref(), Some(owner));
        assert_eq!(check_and_set_owner(&mut machine, LOG, false), Ok(()));

        let (group, disk) = (GroupId(4), DiskId(0xac));
        for other_log in [OpenedLog { group, ..LOG }, OpenedLog { disk, ..LOG }] {
            let (location, reason) =
                check_and_set_owner(&mut machine, other_log, false).unwrap_err();
            assert!(location == "state.db" && reason.contains(owner), "{reason}");
        }
        machine.applied = Index::ZERO;
        assert_eq!(check_and_set_owner(&mut machine, OpenedLog { disk, ..LOG }, false), Ok(()));
    }

    /// Regression: a node with a slow disk lost power before its first record was durable.
    #[test]
    fn a_blank_log_opens_with_the_state_that_it_owns() {
        let blank_log = OpenedLog { is_blank: true, ..LOG };
        let mut machine =
            TestMachine { applied: Index::ZERO, on_disk: Some(OnDisk::new("state.db", None)) };
        assert_eq!(check_and_set_owner(&mut machine, blank_log, false), Ok(()));
        machine.applied = Index(13);
        assert_eq!(check_and_set_owner(&mut machine, blank_log, false), Ok(()));
        assert!(check_and_set_owner(&mut machine, blank_log, true).is_err());
        let disk = DiskId(0xac);
        assert!(check_and_set_owner(&mut machine, OpenedLog { disk, ..blank_log }, false).is_err());
    }

    #[test]
    fn a_new_log_opens_only_with_an_empty_state() {
        let try_open = |applied_index, is_blank, is_seeded| {
            let (applied_index, on_disk) = (Index(applied_index), None);
            let log = OpenedLog { is_blank, ..LOG };
            check_and_set_owner(
                &mut TestMachine { applied: applied_index, on_disk },
                log,
                is_seeded,
            )
            .is_ok()
        };
        assert!(try_open(0, true, false) && try_open(0, false, true) && try_open(5, false, false));
        assert!(!try_open(5, true, false) && !try_open(5, false, true));
    }
}
