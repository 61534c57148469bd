//! Decides whether the permissions of a private key file are strict enough.

use rustix::process::{getegid, geteuid, getgroups};
use std::{fs::Metadata, os::unix::fs::MetadataExt as _};

const ROOT_UID: u32 = 0;

/// Whether only the key's owner and this process are meant to read the key.
pub(super) fn is_private(key_metadata: &Metadata) -> bool {
    let is_own_group = || {
        let mut groups = getgroups().into_iter().flatten().chain([getegid()]);
        groups.any(|group| group.as_raw() == key_metadata.gid())
    };
    is_acceptable_mode(key_metadata.mode(), key_metadata.uid(), geteuid().as_raw(), is_own_group)
}

/// A key is normally accessible to its owner alone. The exception is a key that root shares with a
/// service through the group's read permission, as Kubernetes mounts a Secret. The service cannot
/// change the mode of such a file.
fn is_acceptable_mode(
    mode: u32,
    owner_uid: u32,
    process_uid: u32,
    is_own_group: impl FnOnce() -> bool,
) -> bool {
    if mode & 0o077 == 0 {
        return true;
    }
    if owner_uid != ROOT_UID || mode & 0o037 != 0 {
        return false;
    }
    match process_uid {
        // Root needs no group permission, so accept only what a read-only mount imposes.
        ROOT_UID => mode & 0o200 == 0 && is_own_group(),
        // The file's group may be foreign: for a file with an ACL, the group bits show the ACL's
        // mask. If this user has no access at all, reading the file fails.
        _ => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_root_may_share_a_key_with_a_group() {
        const SERVICE_UID: u32 = 10001;
        for (mode, owner_uid, process_uid, is_own_group, expected) in [
            (0o600, SERVICE_UID, SERVICE_UID, false, true),
            (0o400, ROOT_UID, ROOT_UID, false, true),
            // A mounted Secret.
            (0o440, ROOT_UID, SERVICE_UID, true, true),
            (0o440, ROOT_UID, ROOT_UID, true, true),
            (0o640, ROOT_UID, SERVICE_UID, true, true),
            // Shared through an ACL.
            (0o440, ROOT_UID, SERVICE_UID, false, true),
            (0o440, ROOT_UID, ROOT_UID, false, false),
            (0o640, ROOT_UID, ROOT_UID, true, false),
            (0o440, SERVICE_UID, SERVICE_UID, true, false),
            (0o440, SERVICE_UID + 1, SERVICE_UID, true, false),
            (0o460, ROOT_UID, SERVICE_UID, true, false),
            (0o450, ROOT_UID, SERVICE_UID, true, false),
            (0o444, ROOT_UID, SERVICE_UID, true, false),
        ] {
            let is_accepted =
                is_acceptable_mode(0o100_000 | mode, owner_uid, process_uid, || is_own_group);
            assert_eq!(is_accepted, expected, "{mode:o} of {owner_uid}, read by {process_uid}");
        }
    }
}
