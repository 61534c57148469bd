//! Renames a node's data directory, and formats a new one in its place.

use super::config::Config;
use anyhow::Context as _;
use consensus_core::{
    DiskId,
    storage::wal::{FileSystem as _, LOST_AND_FOUND, OpenError, RealFileSystem},
};
use std::{
    fs, io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

/// A longer chain of symlinks is assumed to be a loop.
const LINKS_MAX: usize = 40;

/// Renames the data directory and formats a new one in its place.
///
/// # Errors
/// If a node has the directory open, or it cannot be renamed or created.
pub fn renew(config: &Config) -> anyhow::Result<DiskId> {
    renew_at(config, resolve_symlinks(&config.data)?)
}

/// Like [`renew`], for a path whose symlinks are already resolved.
pub(super) fn renew_at(config: &Config, data: PathBuf) -> anyhow::Result<DiskId> {
    let config = Config {
        data,
        ..config.clone()
    };
    move_aside(&config.data)?;
    let cluster = config.identity.load()?.name().cluster;
    super::format(&config, cluster)
}

/// Follows symlinks from `data` to the disk that the operator chose. Replacing the link itself
/// would put the new directory on a different disk.
pub(super) fn resolve_symlinks(data: &Path) -> anyhow::Result<PathBuf> {
    // Drop any trailing slash, or the suffix for the rename would name a subdirectory.
    let mut directory: PathBuf = data.components().collect();
    for _ in 0..LINKS_MAX {
        let Ok(target) = fs::read_link(&directory) else {
            break;
        };
        directory.pop();
        directory = directory.join(target).components().collect();
        // The disk may not be mounted, and a later mount would hide a directory created here.
        anyhow::ensure!(
            directory.symlink_metadata().is_ok(),
            "{} links to {}, which does not exist: mount its disk and create the directory there, \
             or set `data` to another directory",
            data.display(),
            directory.display()
        );
    }
    Ok(directory)
}

/// The names to which `data` may be renamed, in order.
pub(super) fn archive_names(data: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let data = data.as_os_str().to_owned();
    (1..).map(move |number| {
        let mut name = data.clone();
        name.push(format!(".damaged-{number}"));
        PathBuf::from(name)
    })
}

/// Renames the data directory, so that no data is lost.
pub(super) fn move_aside(data: &Path) -> anyhow::Result<()> {
    if holds_only(data, &[]).unwrap_or_default() {
        // The directory is empty. It may be the mount point of a new disk, which cannot be renamed.
        return Ok(());
    }
    let mut names = archive_names(data);
    let free = names.find(|directory| !directory.exists());
    let aside = free.context("no unused name for the old data directory")?;
    if data.exists() {
        let _lock = lock(data)?;
        if holds_only(data, &BLANK)? {
            // An earlier attempt formatted it and then got no response from the group.
            for name in BLANK {
                match fs::remove_file(data.join(name)) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => {
                        return Err(error.into());
                    }
                    _ => {}
                }
            }
            return Ok(());
        }
        fs::rename(data, &aside).with_context(|| {
            let data = data.display();
            format!(
                "cannot rename {data}; set `data` to a subdirectory of it, or to another directory"
            )
        })?;
        // A directory from an earlier release may be world-readable, and holds application data.
        fs::set_permissions(&aside, fs::Permissions::from_mode(0o700))
            .with_context(|| format!("cannot restrict access to {}", aside.display()))?;
        // The rename becomes durable when formatting syncs the common parent directory.
    }
    Ok(())
}

/// The files in a directory that was formatted but never used.
const BLANK: [&str; 3] = ["identity", "identity.new", "lock"];

/// Whether a directory holds only these files, ignoring `lost+found`.
fn holds_only(data: &Path, files: &[&str]) -> io::Result<bool> {
    for entry in fs::read_dir(data)? {
        let name = entry?.file_name();
        if name != LOST_AND_FOUND && !files.iter().any(|file| name == *file) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Locks the data directory, so that it is not changed under a running node. `None` if the disk
/// does not grant locks.
pub(super) fn lock(data: &Path) -> anyhow::Result<Option<Box<dyn Send>>> {
    let file = data.join("lock");
    // Lock the directory too, because the lock file may have been deleted while the node runs. Some
    // file systems cannot lock directories.
    let directory = RealFileSystem.lock_dir(data).unwrap_or(Some(Box::new(())));
    match RealFileSystem.lock(&file) {
        Ok(Some(lock)) if directory.is_some() => Ok(Some(Box::new((lock, directory)))),
        Ok(_) => {
            let dir = data.to_owned();
            Err(OpenError::Locked { dir }.into())
        }
        // The file belongs to another user, whose node may be running.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(error).with_context(|| format!("cannot lock {}", file.display()))
        }
        // The disk is failing, so no node can start on it either.
        Err(_) => Ok(None),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use net_quic::{ClusterDir, processes::free_addresses};
    use std::{fmt::Write as _, net::SocketAddr};

    /// A new cluster's directory with the configuration of its first node. Removed on drop.
    pub(in crate::node) struct TestDir(
        pub(in crate::node) PathBuf,
        #[expect(dead_code, reason = "removes the directory on drop")] tempfile::TempDir,
    );

    impl TestDir {
        pub(in crate::node) fn new(
            name: &str,
            addresses: &[SocketAddr],
        ) -> (Self, ClusterDir, Config) {
            let dir = tempfile::TempDir::with_prefix(name).expect("a temporary directory");
            let directory = Self(dir.path().join("cluster"), dir);
            let cluster = ClusterDir::open_or_create(&directory.0, addresses).expect("it is new");
            let mut text = format!(
                "algorithm = \"raft\"\nnode = 1\nlisten = \"{}\"\ndata = \"data-1/\"\n[identity]\n\
                 certificate = \"node-1.pem\"\nkey = \"node-1.key\"\nauthority = \"ca.pem\"\n",
                addresses[0]
            );
            for (node, address) in (1..).zip(addresses) {
                let _ = write!(text, "[[peer]]\nnode = {node}\naddress = \"{address}\"\n");
            }
            let file = directory.0.join("node-1.toml");
            fs::write(&file, text).expect("the test directory is writable");
            let config = Config::read(&file).expect("it is good");
            (directory, cluster, config)
        }
    }

    #[test]
    fn a_damaged_directory_named_with_a_slash_at_its_end_is_renamed() {
        let (directory, _, config) = TestDir::new("slash", &free_addresses(1));
        let old = fs::read(directory.0.join("data-1/identity")).expect("it was formatted");
        renew(&config).expect("it is moved aside");
        let aside = fs::read(directory.0.join("data-1.damaged-1/identity"));
        assert_eq!(aside.expect("nothing is thrown away"), old);
        let new = fs::read(directory.0.join("data-1/identity"));
        assert_ne!(new.expect("there is a new disk"), old);
    }

    /// The link leads to the disk that is meant for the data.
    #[test]
    fn a_linked_directory_is_renewed_where_it_is() {
        let (directory, _, config) = TestDir::new("linked", &free_addresses(1));
        let (data, disk) = (directory.0.join("data-1"), directory.0.join("disk"));
        fs::create_dir(&disk).expect("the test directory is writable");
        fs::rename(&data, disk.join("one")).expect("the test directory is writable");
        std::os::unix::fs::symlink("disk/one", &data).expect("nothing is there");
        renew(&config).expect("it is moved aside");
        assert!(disk.join("one.damaged-1/identity").exists());
        // The newly mounted disk is still empty.
        fs::remove_dir_all(disk.join("one")).expect("the test directory is writable");
        fs::create_dir(disk.join("one")).expect("the test directory is writable");
        renew(&config).expect("there is nothing to move");
        // A retry after the group did not respond.
        renew(&config).expect("there is nothing to keep");
        assert!(disk.join("one/identity").exists() && !disk.join("one.damaged-2").exists());
        assert!(fs::read_link(&data).is_ok(), "the link is kept");

        // As if the disk were not mounted: the mount point exists and is empty.
        fs::remove_dir_all(disk.join("one")).expect("the test directory is writable");
        let error = renew(&config).expect_err("the disk is not mounted");
        assert!(format!("{error:#}").contains("mount its disk"), "{error:#}");
        assert!(!disk.join("one").exists());
    }

    /// A mount point cannot be renamed.
    #[test]
    fn a_new_ext4_disk_in_place_of_the_directory_is_used_as_it_is() {
        let (directory, _, config) = TestDir::new("ext4", &free_addresses(1));
        let data = directory.0.join("data-1");
        fs::remove_dir_all(&data).expect("the test directory is writable");
        fs::create_dir_all(data.join("lost+found")).expect("the test directory is writable");
        // The second iteration is a retry after the group did not respond.
        for _ in 0..2 {
            renew(&config).expect("there is nothing to move");
        }
        assert!(data.join("identity").exists() && data.join("lost+found").exists());
        assert!(!directory.0.join("data-1.damaged-1").exists());
    }

    #[test]
    fn a_directory_that_cannot_be_renamed_is_named_with_the_way_out() {
        let (directory, _, mut config) = TestDir::new("unmovable", &free_addresses(1));
        // The suffix would make the name too long.
        config.data = directory.0.join("d".repeat(250));
        fs::rename(directory.0.join("data-1"), &config.data)
            .expect("the test directory is writable");
        let error = format!("{:#}", renew(&config).expect_err("the name is too long"));
        assert!(error.contains("a subdirectory of it"), "{error}");
        assert!(config.data.join("identity").exists());
    }

    #[test]
    fn a_node_that_runs_keeps_its_directory_though_its_lock_file_is_deleted() {
        let (directory, _, config) = TestDir::new("unlocked", &free_addresses(1));
        let data = directory.0.join("data-1");
        let runs = RealFileSystem.lock_dir(&data).expect("it can be locked");
        assert!(runs.is_some() && !data.join("lock").exists());
        let error = renew(&config).expect_err("a node runs");
        assert!(matches!(
            error.downcast_ref(),
            Some(OpenError::Locked { .. })
        ));
        assert!(data.join("identity").exists());
    }
}
