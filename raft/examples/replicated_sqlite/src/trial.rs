//! Tries each text in a child process before the leader accepts it.
//!
//! SQLite cannot be interrupted while it compiles a statement or within one step, and one line of
//! SQL can take hours or gigabytes there. Once such a command is in the log, it stops every replica
//! at every start. A process can always be ended, and only the leader decides, so the limits of a
//! trial may depend on the clock and on the machine.

use crate::database;
use std::{
    env,
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

/// The first argument of the child process.
pub const ARGUMENT: &str = "--trials";
/// Below the five seconds after which a session sends its call again.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a slow rejection is remembered, so that a client's retries do not occupy the leader.
const REJECTION_LIFETIME: Duration = Duration::from_secs(60);
const SLOW_TRIAL_THRESHOLD: Duration = Duration::from_millis(500);

/// The leader's side. It sends each text after its length, and gets one byte back if the text has
/// stayed within the limits. Otherwise the child exits.
pub struct Trials {
    file: PathBuf,
    child: Option<Child>,
    last_rejection: Option<(Vec<u8>, Instant)>,
}

impl Trials {
    pub fn new(file: &Path) -> Self {
        Self { file: file.to_owned(), child: None, last_rejection: None }
    }

    /// Fails if the text exceeded a limit, or could not be tried.
    pub fn run(&mut self, text: &[u8]) -> io::Result<()> {
        if let Some((rejected_text, rejected_at)) = &self.last_rejection
            && rejected_text == text
            && rejected_at.elapsed() < REJECTION_LIFETIME
        {
            return Err(io::ErrorKind::TimedOut.into());
        }
        self.child.take_if(|child| !matches!(child.try_wait(), Ok(None)));
        let mut child = match self.child.take() {
            Some(child) => child,
            None => self.spawn()?,
        };
        let started_at = Instant::now();
        let outcome = exchange(&mut child, text);
        if outcome.is_err() && started_at.elapsed() > SLOW_TRIAL_THRESHOLD {
            self.last_rejection = Some((text.to_vec(), Instant::now()));
        }
        match outcome {
            Ok(()) => self.child = Some(child),
            // The child holds the database's write lock until it has ended.
            Err(_) => drop(child.wait()),
        }
        outcome
    }

    fn spawn(&self) -> io::Result<Child> {
        // On Linux this path stays valid after an upgrade has replaced the program's file.
        let running_program = Path::new("/proc/self/exe");
        let program = match running_program.exists() {
            true => running_program.to_owned(),
            false => env::current_exe()?,
        };
        Command::new(program)
            .arg(ARGUMENT)
            .arg(&self.file)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
    }
}

fn exchange(child: &mut Child, text: &[u8]) -> io::Result<()> {
    let (Some(input), Some(output)) = (&mut child.stdin, &mut child.stdout) else {
        return Err(io::ErrorKind::BrokenPipe.into());
    };
    input.write_all(&[&text.len().to_le_bytes(), text].concat())?;
    output.read_exact(&mut [0])
}

/// The time limit of a trial: `SQL_TIMEOUT_SECONDS`, or the default.
pub fn timeout() -> Result<Duration, &'static str> {
    match env::var("SQL_TIMEOUT_SECONDS").map(|seconds| seconds.parse()) {
        Err(env::VarError::NotPresent) => Ok(DEFAULT_TIMEOUT),
        Ok(Ok(seconds @ 1..)) => Ok(Duration::from_secs(seconds)),
        _ => Err("SQL_TIMEOUT_SECONDS must be a whole number above 0"),
    }
}

/// The child's side. Returns when the node has gone, also in the middle of a trial.
pub fn serve(file: &Path, timeout: Duration) -> io::Result<()> {
    loop {
        let mut length_prefix = [0; size_of::<usize>()];
        if io::stdin().read_exact(&mut length_prefix).is_err() {
            return Ok(());
        }
        let mut text = vec![0; usize::from_le_bytes(length_prefix)];
        io::stdin().read_exact(&mut text)?;
        // A new page is written twice, and the log and a copy of the database need space too.
        let volume = rustix::fs::statvfs(file)?;
        let growth_max = (volume.f_bavail * volume.f_frsize / 4).saturating_sub(16 << 20);
        let (file, (outcome_tx, outcome_rx)) = (file.to_owned(), mpsc::channel());
        thread::spawn(move || {
            outcome_tx.send(database::try_text(&file, &text, growth_max).is_ok())
        });
        thread::spawn(move || {
            if outcome_rx.recv_timeout(timeout) != Ok(true) || writeln!(io::stdout()).is_err() {
                process::exit(1);
            }
        });
    }
}
