//! `consensus-node certs`: manages a cluster's certificate authority (CA) and certificates.

mod authority;
mod listing;
mod replace;

use crate::{
    exit_status::{DONE, refusal, refused},
    flags::CertsFlags,
};
use anyhow::Context as _;
use consensus_core::{ClusterId, NodeId};
use listing::Listing;
use net_quic::{ClusterCa, NetError, Role};
use std::{
    fs::{self, File},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

/// Certificates are backdated by this much to tolerate clock skew between machines.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(3600);

/// Tells the operator how nodes pick up changed files.
const RELOAD_HINT: &str =
    "The `node` command reads new files on SIGHUP, a program with a `ClusterDir` within an hour";

/// Staging directory for new files until all are in place. If it exists at the start, an
/// interrupted command left it.
const STAGING_DIR: &str = ".xtask-certs-unfinished";

/// The files of one identity.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Files {
    /// The certificate.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
    /// The CA certificate, used to verify peers.
    pub authority: PathBuf,
}

impl Files {
    /// Where [`write()`] puts the identity of a role.
    pub fn of(role: Role, directory: &Path) -> Self {
        let name = role.to_string().replace('/', "-");
        Self {
            certificate: directory.join(format!("{name}.pem")),
            key: directory.join(format!("{name}.key")),
            authority: directory.join("ca.pem"),
        }
    }
}

/// Creates a CA and certificates for `node_count` nodes, a client and an operator, valid for `validity`
/// from now.
///
/// # Errors
/// If a file cannot be written.
pub fn write(
    directory: &Path,
    cluster: ClusterId,
    node_count: u16,
    validity: Duration,
) -> anyhow::Result<()> {
    let authority = ClusterCa::generate(cluster)?;
    authority.save(directory)?;
    let now = SystemTime::now();
    for role in roles(node_count) {
        let identity = authority.issue_between(role, now - CLOCK_SKEW_ALLOWANCE, now + validity)?;
        let files = Files::of(role, directory);
        identity.save(&files.certificate, &files.key)?;
    }
    Ok(())
}

/// The roles that get a certificate in a cluster of `node_count` nodes.
fn roles(node_count: u16) -> impl Iterator<Item = Role> {
    let node_roles = (1..=node_count).map(|node| Role::Node(NodeId(node)));
    node_roles.chain([Role::Client, Role::Operator])
}

/// Runs `certs`.
pub(crate) fn run(flags: &CertsFlags) -> anyhow::Result<u8> {
    let directory = &flags.directory;
    let validity = Duration::from_secs(u64::from(flags.days) * 24 * 3600);
    if flags.renew {
        return renew(directory, validity);
    }
    if let Some(node) = flags.add_node {
        return add_node(directory, NodeId(node), validity);
    }
    match flags.replace.as_deref() {
        Some("ca") => return authority::replace(directory),
        Some(name) => return replace::run(directory, name, validity),
        None if flags.drop_old_ca => return authority::drop_old(directory),
        None => {}
    }
    if directory.join("ca.key").exists() {
        return Err(refusal(format!(
            "{} already holds a CA: renew its certificates with `--renew`, issue one more with \
             `--add-node`, or choose an empty directory for a new cluster",
            directory.display()
        )));
    }
    // Use mode 0700: the directory holds the keys of the whole cluster.
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
        .with_context(|| format!("cannot create {}", directory.display()))
        .map_err(refused)?;
    let cluster = ClusterId(rand::random());
    create_files(directory, cluster, flags.nodes, validity).map_err(refused)?;
    crate::output::showln!("cluster  {cluster}");
    crate::output::showln!("authority  {}", directory.join("ca.pem").display());
    for node in 1..=flags.nodes {
        let files = Files::of(Role::Node(NodeId(node)), directory);
        crate::output::showln!("node {node}  {}", files.certificate.display());
    }
    for role in [Role::Client, Role::Operator] {
        crate::output::showln!("{role}  {}", Files::of(role, directory).certificate.display());
    }
    crate::output::eshowln!(
        "keys have mode 0600; keep ca.key off the nodes, because it can impersonate any node; \
         certificates expire in {} days",
        flags.days
    );
    Ok(DONE)
}

/// Creates all files in a staging directory, then copies them into place. Never overwrites a file:
/// a node's directory has no `ca.key` to mark it as in use, and its private key would be lost.
fn create_files(
    directory: &Path,
    cluster: ClusterId,
    node_count: u16,
    validity: Duration,
) -> anyhow::Result<()> {
    let staging_dir = directory.join(STAGING_DIR);
    roll_back(&staging_dir, directory)?;
    let files = roles(node_count).map(|role| Files::of(role, directory));
    let mut files = files.flat_map(|files| [files.authority, files.certificate, files.key]);
    if let Some(file) = files.find(|file| file.exists()) {
        return Err(refusal(format!(
            "{} already exists and belongs to another cluster: run `--renew` in the directory that \
             holds ca.key, or choose an empty directory",
            file.display()
        )));
    }
    let create_result = fs::DirBuilder::new().mode(0o700).create(&staging_dir);
    create_result.with_context(|| format!("cannot create {}", staging_dir.display()))?;
    let install_result = write(&staging_dir, cluster, node_count, validity).and_then(|()| {
        let entries = fs::read_dir(&staging_dir)?;
        let file_names = entries.map(|entry| entry.map(|entry| entry.file_name()));
        let mut file_names = file_names.collect::<Result<Vec<_>, _>>()?;
        // Copy `ca.key` last. Until it is in place, an interrupted command can be repeated.
        file_names.sort_by_key(|name| name == "ca.key");
        for name in file_names {
            let file = directory.join(&name);
            copy_new(&staging_dir.join(&name), &file)
                .with_context(|| format!("cannot write {}", file.display()))?;
        }
        Ok(())
    });
    match install_result {
        Ok(()) => Ok(fs::remove_dir_all(&staging_dir)?),
        Err(error) => {
            // The next attempt removes anything that is left.
            let _ = roll_back(&staging_dir, directory);
            Err(error)
        }
    }
}

/// Copies a file to a path that must not exist yet.
fn copy_new(source_path: &Path, target_path: &Path) -> io::Result<()> {
    let (contents, permissions) =
        (fs::read(source_path)?, fs::metadata(source_path)?.permissions());
    let mut options = File::options();
    let options = options.write(true).create_new(true);
    let mut file = options.mode(permissions.mode()).open(target_path)?;
    // Set the mode explicitly, because the umask applied at creation.
    file.set_permissions(permissions)?;
    file.write_all(&contents)?;
    file.sync_all()
}

/// Rolls back an interrupted command: removes the files in `directory` that equal, or are a prefix of,
/// their copy in `staging_dir`.
fn roll_back(staging_dir: &Path, directory: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(staging_dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let (contents, file) = (fs::read(entry.path())?, directory.join(entry.file_name()));
        if fs::read(&file).is_ok_and(|installed_contents| contents.starts_with(&installed_contents))
        {
            fs::remove_file(&file)?;
        }
    }
    fs::remove_dir_all(staging_dir)
}

/// Locks a directory against concurrent certificate changes by [`ClusterCa::renew`],
/// [`ClusterCa::replace`] and this command, until the result is dropped. Takes no lock if the file
/// system lacks locking, or in a node's data directory, which the node keeps locked while it runs.
fn lock_directory(directory: &Path) -> Option<File> {
    if directory.join("lock").exists() {
        return None;
    }
    let directory = File::open(directory).ok()?;
    directory.lock().ok().map(|()| directory)
}

/// Issues the identity of a node that has none in `directory`.
fn add_node(directory: &Path, node: NodeId, validity: Duration) -> anyhow::Result<u8> {
    let _lock = lock_directory(directory);
    let authority = ClusterCa::load(directory).map_err(refused)?;
    let files = Files::of(Role::Node(node), directory);
    let exists = |file: &&PathBuf| file.exists() || file.is_symlink();
    if let Some(file) = [&files.certificate, &files.key].into_iter().find(exists) {
        return Err(refusal(format!(
            "{} already exists: choose an unused node ID, or use `--renew` or `--replace node-{node}`",
            file.display()
        )));
    }
    let now = SystemTime::now();
    let issue_result =
        authority.issue_between(Role::Node(node), now - CLOCK_SKEW_ALLOWANCE, now + validity);
    let save_result =
        issue_result.and_then(|identity| identity.save(&files.certificate, &files.key));
    save_result.map_err(refused)?;
    crate::output::showln!("node {node}  {}", files.certificate.display());
    crate::output::eshowln!("copy node-{node}.pem, node-{node}.key and ca.pem to the node");
    Ok(DONE)
}

/// Renews every certificate in a directory whose key is next to it.
fn renew(directory: &Path, validity: Duration) -> anyhow::Result<u8> {
    let authority = ClusterCa::load(directory).map_err(refused)?;
    let listing = Listing::of(directory)?;
    let mut failures = Vec::new();
    for file in &listing.with_keys {
        match authority.renew(file, &file.with_extension("key"), validity) {
            Ok(certificate_name) => {
                crate::output::showln!("{}  {}", certificate_name.role, file.display())
            }
            // A wrong clock affects all certificates, so stop here.
            Err(error @ NetError::ClockBehind { .. }) => return Err(refused(error)),
            Err(error) => {
                let (file, error) = (file.display().to_string(), error.to_string());
                failures.push(match error.contains(&file) {
                    true => error,
                    false => format!("{file}: {error}"),
                });
            }
        }
    }
    for file in &listing.without_keys {
        crate::output::eshowln!(
            "{} is not renewed, because its key is not next to it: copy the key here and repeat \
             this command, or remove the certificate if it is no longer used",
            file.display()
        );
    }
    if !failures.is_empty() {
        return Err(refusal(failures.join("; ")));
    }
    crate::output::eshowln!(
        "certificates expire in {} days; copy them to their machines. {RELOAD_HINT}",
        validity.as_secs() / (24 * 3600)
    );
    authority::print_next_rotation_step(directory)?;
    Ok(DONE)
}
