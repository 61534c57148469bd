//! Files and process of a database server: in a temporary directory, as the user `nobody` if the
//! test runs as root.

use net_quic::processes::Process;
use std::{
    fs,
    os::unix::{
        fs::{MetadataExt as _, PermissionsExt as _, chown},
        process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::{Arc, Mutex, PoisonError, Weak},
};
use tempfile::TempDir;

/// The ID of the user `nobody`, because the servers do not run as root.
const NOBODY_UID: u32 = 65_534;

fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
}

/// The first of these directories, after those of `PATH`, that has all these programs.
pub(crate) fn find_program_dir(
    programs: &[&str],
    directories: impl IntoIterator<Item = PathBuf>,
) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut directories = std::env::split_paths(&path).chain(directories);
    directories.find(|directory| {
        let mut programs = programs.iter();
        programs.all(|program| directory.join(program).exists())
    })
}

/// A server's files. Removed when it is dropped.
pub(crate) struct ServerDir(TempDir);

impl ServerDir {
    pub(crate) fn new(kind: &str) -> Self {
        // Short: the path of a socket may have 107 bytes.
        let dir = TempDir::with_prefix(format!("{kind}-")).unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).unwrap();
        if is_root() {
            chown(&dir, Some(NOBODY_UID), Some(NOBODY_UID)).unwrap();
        }
        Self(dir)
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.path()
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.path().join("data")
    }

    pub(crate) fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(self.path()).stdin(Stdio::null());
        // At its start, MariaDB deletes all temporary tables there, including those of another server.
        command.env("TMPDIR", self.path());
        if is_root() {
            command.uid(NOBODY_UID).gid(NOBODY_UID);
        }
        command
    }

    pub(crate) fn copy(&self, from: &Path, to: &Path) {
        let mut copy_command = self.command(Path::new("cp"));
        copy_command.arg("-R").arg(from).arg(to);
        assert!(copy_command.status().unwrap().success(), "{from:?} is not copied");
    }

    /// Starts a server that writes its log here.
    pub(crate) fn spawn(&self, mut command: Command) -> ServerProcess {
        let mut log_file = fs::OpenOptions::new();
        let log_file = log_file.create(true).append(true).open(self.path().join("log"));
        let log_file = log_file.unwrap();
        command.stdout(log_file.try_clone().unwrap()).stderr(log_file);
        ServerProcess(Some(Process::spawn(&mut command)))
    }
}

/// An initial data directory, created once and copied by all concurrent servers.
pub(crate) struct Template(Mutex<Weak<ServerDir>>);

impl Template {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(Weak::new()))
    }

    pub(crate) fn get_or_create(&self, create_dir: impl FnOnce() -> ServerDir) -> Arc<ServerDir> {
        let mut shared_dir = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(shared_dir) = shared_dir.upgrade() {
            return shared_dir;
        }
        let directory = Arc::new(create_dir());
        *shared_dir = Arc::downgrade(&directory);
        directory
    }
}

/// A server's process, if it has one.
#[derive(Default)]
pub(crate) struct ServerProcess(Option<Process>);

impl ServerProcess {
    pub(crate) fn has_exited(&mut self) -> bool {
        self.0.as_mut().is_none_or(|process| !process.is_running())
    }

    pub(crate) fn pid(&self) -> u32 {
        self.0.as_ref().expect("it runs").id()
    }

    /// Sends SIGKILL to the process.
    pub(crate) fn kill(&mut self) {
        self.0 = None;
    }

    /// Sends a signal to the process, and waits until it exits.
    pub(crate) fn stop_with_signal(&mut self, signal: &str) {
        if let Some(mut process) = self.0.take() {
            let pid = process.id().to_string();
            let status = Command::new("kill").args([signal, &pid]).status();
            if status.is_ok_and(|status| status.success()) {
                let _ = process.wait();
            }
        }
    }
}
