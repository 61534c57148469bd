//! Puts an empty disk in the place of a node's data folder, which is renamed.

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

/// More links than that lead in a circle.
const LINKS_MAX: usize = 40;

/// Renames the data folder and formats a new one in its place.
///
/// # Errors
/// When a node has it open, or it cannot be moved or made.
pub fn renew(config: &Config) -> anyhow::Result<DiskId> {
    renew_at(config, behind_links(&config.data)?)
}

/// The same for a folder that is known to be behind all links.
pub(super) fn renew_at(config: &Config, data: PathBuf) -> anyhow::Result<DiskId> {
    let config = Config {
        data,
        ..config.clone()
    };
    move_aside(&config.data)?;
    let cluster = config.identity.load()?.name().cluster;
    super::format(&config, cluster)
}

/// Where links lead from `data`: the disk that the operator has chosen. A new folder in place of a link would be on
/// another one.
pub(super) fn behind_links(data: &Path) -> anyhow::Result<PathBuf> {
    // Without a slash at its end, after which the new name would be one inside.
    let mut folder: PathBuf = data.components().collect();
    for _ in 0..LINKS_MAX {
        let Ok(target) = fs::read_link(&folder) else {
            break;
        };
        folder.pop();
        folder = folder.join(target).components().collect();
        // What is made in the place of a disk that is not mounted disappears with the next mount.
        anyhow::ensure!(
            folder.symlink_metadata().is_ok(),
            "{} links to {}, and there is no such folder: mount its disk, and make the folder there, or name another one \
             in `data`",
            data.display(),
            folder.display()
        );
    }
    Ok(folder)
}

/// The names for folders that are moved out of the way of `data`.
pub(super) fn names_aside(data: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let data = data.as_os_str().to_owned();
    (1..).map(move |number| {
        let mut name = data.clone();
        name.push(format!(".damaged-{number}"));
        PathBuf::from(name)
    })
}

/// Renames the data folder: nothing is thrown away.
pub(super) fn move_aside(data: &Path) -> anyhow::Result<()> {
    if holds_only(data, &[]).unwrap_or_default() {
        // A new disk, mounted there: it could not be renamed.
        return Ok(());
    }
    let mut names = names_aside(data);
    let free = names.find(|folder| !folder.exists());
    let aside = free.context("no name is free")?;
    if data.exists() {
        let _lock = lock(data)?;
        if holds_only(data, &BLANK)? {
            // An attempt before this one has formatted it, and the group did not answer.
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
                "cannot move {data} aside; name a subfolder of it, or another folder, in `data`"
            )
        })?;
        // A folder of an earlier release may be readable by all users, and holds the application's data.
        fs::set_permissions(&aside, fs::Permissions::from_mode(0o700))
            .with_context(|| format!("cannot close {} to others", aside.display()))?;
        // Formatting syncs the parent folder of both.
    }
    Ok(())
}

/// What is in a folder that was formatted and never used.
const BLANK: [&str; 3] = ["identity", "identity.new", "lock"];

/// Whether a folder has no files but these. That of the file system itself does not count.
fn holds_only(data: &Path, files: &[&str]) -> io::Result<bool> {
    for entry in fs::read_dir(data)? {
        let name = entry?.file_name();
        if name != LOST_AND_FOUND && !files.iter().any(|file| name == *file) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Held while the folder is changed: a node that runs would go on writing there. None when the disk takes no lock.
pub(super) fn lock(data: &Path) -> anyhow::Result<Option<Box<dyn Send>>> {
    let file = data.join("lock");
    // The file may have been deleted while the node runs. Some file systems lock no folders.
    let folder = RealFileSystem.lock_dir(data).unwrap_or(Some(Box::new(())));
    match RealFileSystem.lock(&file) {
        Ok(Some(lock)) if folder.is_some() => Ok(Some(Box::new((lock, folder)))),
        Ok(_) => {
            let dir = data.to_owned();
            Err(OpenError::Locked { dir }.into())
        }
        // Of another user, whose node may run.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(error).with_context(|| format!("cannot lock {}", file.display()))
        }
        // A failing disk takes no lock, and no node can start on it.
        Err(_) => Ok(None),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use net_quic::{ClusterDir, processes::free_addresses};
    use std::{fmt::Write as _, net::SocketAddr};

    /// The folder of a new cluster, with the configuration of its first node. It is removed when the test ends.
    pub(in crate::node) struct Folder(
        pub(in crate::node) PathBuf,
        #[expect(dead_code, reason = "removes the directory on drop")] tempfile::TempDir,
    );

    impl Folder {
        pub(in crate::node) fn new(
            name: &str,
            addresses: &[SocketAddr],
        ) -> (Self, ClusterDir, Config) {
            let dir = tempfile::TempDir::with_prefix(name).expect("a temporary directory");
            let folder = Self(dir.path().join("cluster"), dir);
            let cluster = ClusterDir::open_or_create(&folder.0, addresses).expect("it is new");
            let mut text = format!(
                "algorithm = \"raft\"\nnode = 1\nlisten = \"{}\"\ndata = \"data-1/\"\n[identity]\n\
                 certificate = \"node-1.pem\"\nkey = \"node-1.key\"\nauthority = \"ca.pem\"\n",
                addresses[0]
            );
            for (node, address) in (1..).zip(addresses) {
                let _ = write!(text, "[[peer]]\nnode = {node}\naddress = \"{address}\"\n");
            }
            let file = folder.0.join("node-1.toml");
            fs::write(&file, text).expect("the folder is ours");
            let config = Config::read(&file).expect("it is good");
            (folder, cluster, config)
        }
    }

    #[test]
    fn a_damaged_folder_named_with_a_slash_at_its_end_is_renamed() {
        let (folder, _, config) = Folder::new("slash", &free_addresses(1));
        let old = fs::read(folder.0.join("data-1/identity")).expect("it was formatted");
        renew(&config).expect("it is moved aside");
        let aside = fs::read(folder.0.join("data-1.damaged-1/identity"));
        assert_eq!(aside.expect("nothing is thrown away"), old);
        let new = fs::read(folder.0.join("data-1/identity"));
        assert_ne!(new.expect("there is a new disk"), old);
    }

    /// The link leads to the disk that is meant for the data.
    #[test]
    fn a_linked_folder_is_renewed_where_it_is() {
        let (folder, _, config) = Folder::new("linked", &free_addresses(1));
        let (data, disk) = (folder.0.join("data-1"), folder.0.join("disk"));
        fs::create_dir(&disk).expect("the folder is ours");
        fs::rename(&data, disk.join("one")).expect("the folder is ours");
        std::os::unix::fs::symlink("disk/one", &data).expect("nothing is there");
        renew(&config).expect("it is moved aside");
        assert!(disk.join("one.damaged-1/identity").exists());
        // The new disk that is mounted there is still empty.
        fs::remove_dir_all(disk.join("one")).expect("the folder is ours");
        fs::create_dir(disk.join("one")).expect("the folder is ours");
        renew(&config).expect("there is nothing to move");
        // Again, because the group did not answer.
        renew(&config).expect("there is nothing to keep");
        assert!(disk.join("one/identity").exists() && !disk.join("one.damaged-2").exists());
        assert!(fs::read_link(&data).is_ok(), "the link is kept");

        // As when the disk is not mounted: the folder of the mount is there, and empty.
        fs::remove_dir_all(disk.join("one")).expect("the folder is ours");
        let error = renew(&config).expect_err("the disk is not mounted");
        assert!(format!("{error:#}").contains("mount its disk"), "{error:#}");
        assert!(!disk.join("one").exists());
    }

    /// It could not be renamed, because it is mounted there.
    #[test]
    fn a_new_ext4_disk_in_place_of_the_folder_is_used_as_it_is() {
        let (folder, _, config) = Folder::new("ext4", &free_addresses(1));
        let data = folder.0.join("data-1");
        fs::remove_dir_all(&data).expect("the folder is ours");
        fs::create_dir_all(data.join("lost+found")).expect("the folder is ours");
        // Again, because the group did not answer.
        for _ in 0..2 {
            renew(&config).expect("there is nothing to move");
        }
        assert!(data.join("identity").exists() && data.join("lost+found").exists());
        assert!(!folder.0.join("data-1.damaged-1").exists());
    }

    #[test]
    fn a_folder_that_cannot_be_renamed_is_named_with_the_way_out() {
        let (folder, _, mut config) = Folder::new("unmovable", &free_addresses(1));
        // There is no room for a longer name.
        config.data = folder.0.join("d".repeat(250));
        fs::rename(folder.0.join("data-1"), &config.data).expect("the folder is ours");
        let error = format!("{:#}", renew(&config).expect_err("the name is too long"));
        assert!(error.contains("name a subfolder of it"), "{error}");
        assert!(config.data.join("identity").exists());
    }

    #[test]
    fn a_node_that_runs_keeps_its_folder_though_its_lock_file_is_deleted() {
        let (folder, _, config) = Folder::new("unlocked", &free_addresses(1));
        let data = folder.0.join("data-1");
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
