//! Renames a node's data directory, and formats a new one in its place.

use super::config::Config;
use consensus_core::DiskId;
use net_quic::node::OfflineDirectory;

/// Renames the data directory and formats a new one in its place.
///
/// # Errors
/// If a node has the directory open, or it cannot be renamed or created.
pub fn renew(config: &Config) -> anyhow::Result<DiskId> {
    let directory = OfflineDirectory::resolve(&config.data)?;
    directory.archive()?;
    let config = Config { data: directory.path().to_owned(), ..config.clone() };
    let cluster = config.identity.load()?.name().cluster;
    super::format(&config, cluster)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use consensus_core::storage::wal::{FileSystem as _, OpenError, RealFileSystem};
    use net_quic::{ClusterDir, membership::ReplaceError, processes::free_addresses};
    use std::{fmt::Write as _, fs, net::SocketAddr, path::PathBuf};

    /// A new cluster's directory with the configuration of its first node. Removed on drop.
    pub(in crate::node) struct TestDir(
        pub(in crate::node) PathBuf,
        #[expect(dead_code, reason = "removes the directory on drop")] tempfile::TempDir,
    );

    impl TestDir {
        pub(in crate::node) fn new(
            dir_prefix: &str,
            addresses: &[SocketAddr],
        ) -> (Self, ClusterDir, Config) {
            let temp_dir =
                tempfile::TempDir::with_prefix(dir_prefix).expect("a temporary directory");
            let directory = Self(temp_dir.path().join("cluster"), temp_dir);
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
        let old_identity = fs::read(directory.0.join("data-1/identity")).expect("it was formatted");
        renew(&config).expect("it is moved aside");
        let archived_identity = fs::read(directory.0.join("data-1.damaged-1/identity"));
        assert_eq!(archived_identity.expect("nothing is thrown away"), old_identity);
        let new_identity = fs::read(directory.0.join("data-1/identity"));
        assert_ne!(new_identity.expect("there is a new disk"), old_identity);
    }

    /// The link leads to the disk that is meant for the data.
    #[test]
    fn a_symlinked_directory_is_replaced_at_its_target() {
        let (directory, _, config) = TestDir::new("linked", &free_addresses(1));
        let (data_dir, mount_point) = (directory.0.join("data-1"), directory.0.join("disk"));
        fs::create_dir(&mount_point).expect("the test directory is writable");
        fs::rename(&data_dir, mount_point.join("one")).expect("the test directory is writable");
        std::os::unix::fs::symlink("disk/one", &data_dir).expect("nothing is there");
        renew(&config).expect("it is moved aside");
        assert!(mount_point.join("one.damaged-1/identity").exists());
        // The newly mounted disk is still empty.
        fs::remove_dir_all(mount_point.join("one")).expect("the test directory is writable");
        fs::create_dir(mount_point.join("one")).expect("the test directory is writable");
        renew(&config).expect("there is nothing to move");
        // A retry after the group did not respond.
        renew(&config).expect("there is nothing to keep");
        assert!(
            mount_point.join("one/identity").exists()
                && !mount_point.join("one.damaged-2").exists()
        );
        assert!(fs::read_link(&data_dir).is_ok(), "the link is kept");

        // Simulate an unmounted disk: the mount point exists and is empty.
        fs::remove_dir_all(mount_point.join("one")).expect("the test directory is writable");
        let error = renew(&config).expect_err("the disk is not mounted");
        assert!(format!("{error:#}").contains("mount its disk"), "{error:#}");
        assert!(!mount_point.join("one").exists());
    }

    /// A mount point cannot be renamed.
    #[test]
    fn a_new_ext4_disk_in_place_of_the_directory_is_used_as_it_is() {
        let (directory, _, config) = TestDir::new("ext4", &free_addresses(1));
        let data_dir = directory.0.join("data-1");
        fs::remove_dir_all(&data_dir).expect("the test directory is writable");
        fs::create_dir_all(data_dir.join("lost+found")).expect("the test directory is writable");
        // The second iteration is a retry after the group did not respond.
        for _ in 0..2 {
            renew(&config).expect("there is nothing to move");
        }
        assert!(data_dir.join("identity").exists() && data_dir.join("lost+found").exists());
        assert!(!directory.0.join("data-1.damaged-1").exists());
    }

    #[test]
    fn the_error_for_a_directory_that_cannot_be_renamed_gives_a_remedy() {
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
        let data_dir = directory.0.join("data-1");
        let dir_lock = RealFileSystem.lock_dir(&data_dir).expect("it can be locked");
        assert!(dir_lock.is_some() && !data_dir.join("lock").exists());
        let error = renew(&config).expect_err("a node runs");
        assert!(matches!(error.downcast_ref(), Some(ReplaceError::Log(OpenError::Locked { .. }))));
        assert!(data_dir.join("identity").exists());
    }
}
