//! Runs a script on another machine over ssh, with clean input and output.
//!
//! Before a command runs, the server and the login shell may print banners, and the server may
//! allocate a terminal or drop the connection. Every script therefore starts by switching a
//! terminal to raw mode and printing a random marker. Nothing is sent before the marker arrives,
//! and output before it is discarded.

use crate::exit_status::refusal;
use anyhow::{Context as _, anyhow};
use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Stdio,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::{Child, ChildStderr, ChildStdin, ChildStdout, Command},
    task::JoinHandle,
    time::{sleep, timeout},
};

/// Time limit for connecting and logging in, including the login shell's startup files.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for the end of an upload, which may still be in buffers on a slow link.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(300);
/// Time limit for the rest of the error output. A background process of ssh may keep the pipe open.
const STDERR_TIMEOUT: Duration = Duration::from_secs(1);
/// Pauses between attempts at a server that drops connections, in milliseconds.
const RETRY_DELAYS_MS: [u64; 7] = [50, 100, 200, 500, 1000, 2000, 4000];
/// Lines of output that an error message quotes.
const TAIL_LINES: usize = 4;

/// No prompts, and an unresponsive machine is noticed within 15 seconds. The last two options
/// override settings in `~/.ssh/config` that are meant for interactive logins.
const SSH_OPTIONS: [&str; 6] = [
    "BatchMode=yes",
    "ConnectTimeout=10",
    "ServerAliveInterval=5",
    "ServerAliveCountMax=3",
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
];

/// A terminal would echo the input, limit its line length, and turn LF into CRLF.
const RAW_TERMINAL_SCRIPT: &str =
    "if test -t 0; then stty raw -echo -iexten; export NO_COLOR=1; fi";

/// The ssh command for one machine.
#[derive(Clone, Debug)]
pub(super) struct Ssh {
    /// The program and the user's own options.
    args: Vec<String>,
    destination: String,
}

/// A script that has started on another machine. Dropping it ends the connection.
pub(crate) struct Session {
    /// The local ssh process.
    pub(crate) process: Child,
    pub(crate) stdin: ChildStdin,
    /// On a terminal this also carries the script's standard error.
    pub(crate) stdout: BufReader<ChildStdout>,
    pub(crate) stderr: ErrorOutput,
    /// The process ID of the script on the other machine.
    pub(crate) pid: u32,
    /// False if a terminal that the script cannot configure still changes line endings.
    is_binary_safe: bool,
}

/// Why a script did not start.
enum StartFailure {
    /// The server dropped the connection before the login, as `MaxStartups` makes it do at random.
    Dropped,
    /// A shared connection has reached the server's `MaxSessions`.
    SessionsExhausted,
    Permanent,
}

impl StartFailure {
    /// Classifies the error output of ssh, whose exit status is 255 for all of its own errors.
    fn classify(stderr: &str) -> Self {
        let mentions = |phrases: &[&str]| phrases.iter().any(|phrase| stderr.contains(phrase));
        if mentions(&["Session open refused", "open failed: administratively"]) {
            Self::SessionsExhausted
        } else if mentions(&["_exchange_identification", "Connection reset by"]) {
            Self::Dropped
        } else {
            Self::Permanent
        }
    }
}

impl Ssh {
    pub(super) fn new(args: &[String], destination: &str) -> Self {
        Self { args: args.to_vec(), destination: destination.to_owned() }
    }

    /// Starts `script` in `sh`, and retries while the server is at one of its limits. Standard
    /// error is appended to `log`, if given.
    ///
    /// # Errors
    /// If the script does not start, with the last output of ssh.
    pub(super) async fn start(&self, script: &str, log: Option<&Path>) -> anyhow::Result<Session> {
        let (mut retry_delays, mut may_share_connection) = (RETRY_DELAYS_MS.into_iter(), true);
        loop {
            let output = match self.try_start(script, log, may_share_connection).await? {
                Ok(session) => return Ok(session),
                Err(output) => output,
            };
            match (StartFailure::classify(&output), retry_delays.next()) {
                (StartFailure::Dropped, Some(delay_ms)) => {
                    sleep(Duration::from_millis(delay_ms)).await
                }
                (StartFailure::SessionsExhausted, _) if may_share_connection => {
                    may_share_connection = false
                }
                _ => return Err(connection_lost(&output)),
            }
        }
    }

    /// Writes `program` to the executable file `remote_path`.
    ///
    /// # Errors
    /// If the file is not known to be complete.
    pub(super) async fn upload_program(
        &self,
        program: &[u8],
        remote_path: &str,
    ) -> anyhow::Result<()> {
        // The end of the input does not pass through a terminal, and may discard buffered bytes on
        // the way. So the receiver counts the bytes, and the input stays open until it confirms.
        let program_bytes = program.len();
        let receive_script = format!(
            "head -c {program_bytes} > {remote_path} && test $(wc -c < {remote_path}) -eq {program_bytes} && chmod 700 {remote_path} && echo ok"
        );
        let mut session = self.start(&receive_script, None).await?;
        session.require_binary("install this program there and name it with program=PATH")?;
        // A write fails if the receiver has failed, whose output explains more.
        let _ = session.stdin.write_all(program).await;
        let reply = timeout(UPLOAD_TIMEOUT, read_line(&mut session.stdout)).await;
        let reply = reply.context("no confirmation arrived")?.unwrap_or_default();
        if reply.trim() == "ok" {
            return Ok(());
        }
        // On a terminal, the reply is the error message.
        Err(connection_lost(&(session.stderr.tail().await + &reply)))
    }

    /// The inner error is the output of an ssh that has exited.
    async fn try_start(
        &self,
        script: &str,
        log: Option<&Path>,
        may_share_connection: bool,
    ) -> anyhow::Result<Result<Session, String>> {
        let marker = format!("started-{:x}", rand::random::<u64>());
        // The first `echo` ends a banner that lacks its last newline.
        let script = format!("{RAW_TERMINAL_SCRIPT}; echo; echo {marker} $$; {script}");
        let mut command = self.command(&script, may_share_connection)?;
        let logged_stderr = log.map(|log| ErrorOutput::to_file(&mut command, log));
        let logged_stderr = logged_stderr.transpose()?;
        let mut process = command.spawn().with_context(|| {
            let program = &self.args[0];
            format!("`{program}` cannot be run; install it, or name another with --ssh")
        })?;
        let stdin = process.stdin.take().context("standard input is piped")?;
        let stdout = process.stdout.take().context("standard output is piped")?;
        let mut stdout = BufReader::new(stdout);
        let mut stderr = match logged_stderr {
            Some(logged_stderr) => logged_stderr,
            None => ErrorOutput::drain(process.stderr.take().context("standard error is piped")?),
        };
        let mut banner = String::new();
        let wait_for_marker = async {
            while let Some(line) = read_line(&mut stdout).await {
                match line.strip_prefix(&marker).map(|pid| pid.trim().parse()) {
                    Some(Ok(pid)) => return Some((pid, !line.ends_with("\r\n"))),
                    _ => banner = tail(&(std::mem::take(&mut banner) + &line)),
                }
            }
            None
        };
        match timeout(START_TIMEOUT, wait_for_marker).await {
            Ok(Some((pid, is_binary_safe))) => {
                Ok(Ok(Session { process, stdin, stdout, stderr, pid, is_binary_safe }))
            }
            Ok(None) => {
                let _ = timeout(STDERR_TIMEOUT, process.wait()).await;
                Ok(Err(banner + "\n" + &stderr.tail().await))
            }
            Err(_) => Err(anyhow!(
                "the login shell did not run the command within {} s; check whether its startup \
                 files wait for input or start another shell. Its last output: {:?}",
                START_TIMEOUT.as_secs(),
                banner.trim()
            )),
        }
    }

    fn command(&self, script: &str, may_share_connection: bool) -> anyhow::Result<Command> {
        let Some((program, args)) = self.args.split_first() else {
            return Err(refusal("--ssh names no program"));
        };
        let mut command = Command::new(program);
        command.args(args).arg("-T");
        command.args(SSH_OPTIONS.into_iter().flat_map(|option| ["-o", option]));
        if !may_share_connection {
            command.args(["-S", "none"]);
        }
        command
            .args([&self.destination, &quote_for_sh(script)])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            // Ctrl-C reaches only this process, which then ends everything in order.
            .process_group(0)
            .kill_on_drop(true);
        Ok(command)
    }
}

impl Session {
    /// # Errors
    /// If binary data would be corrupted on this connection.
    pub(super) fn require_binary(&self, remedy: &str) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.is_binary_safe,
            "a terminal on the way to the host changes line endings; {remedy}"
        );
        Ok(())
    }
}

/// The standard error of an ssh process.
pub(crate) enum ErrorOutput {
    /// A task reads the pipe, which would otherwise fill up and block ssh, and keeps the last lines.
    Drained(JoinHandle<()>, Arc<Mutex<String>>),
    /// A file, and its length before the process started.
    Logged(PathBuf, usize),
}

impl ErrorOutput {
    fn drain(stderr: ChildStderr) -> Self {
        let captured_tail = Arc::<Mutex<String>>::default();
        let shared_tail = Arc::clone(&captured_tail);
        let task = tokio::spawn(async move {
            let mut stderr = BufReader::new(stderr);
            while let Some(line) = read_line(&mut stderr).await {
                let mut captured_tail = shared_tail.lock().unwrap_or_else(PoisonError::into_inner);
                *captured_tail = tail(&format!("{captured_tail}{line}"));
            }
        });
        Self::Drained(task, captured_tail)
    }

    fn to_file(command: &mut Command, log: &Path) -> anyhow::Result<Self> {
        let file = open_log(log)?;
        let initial_length = usize::try_from(file.metadata()?.len())?;
        command.stderr(file);
        Ok(Self::Logged(log.to_owned(), initial_length))
    }

    /// The last lines, once the process has exited.
    pub(crate) async fn tail(&mut self) -> String {
        match self {
            Self::Drained(task, captured_tail) => {
                if !task.is_finished() {
                    let _ = timeout(STDERR_TIMEOUT, task).await;
                }
                captured_tail.lock().unwrap_or_else(PoisonError::into_inner).clone()
            }
            Self::Logged(log, start_offset) => {
                let bytes = fs::read(log).unwrap_or_default();
                tail(&String::from_utf8_lossy(bytes.get(*start_offset..).unwrap_or_default()))
            }
        }
    }
}

/// Opens a log file for appending.
pub(crate) fn open_log(log: &Path) -> anyhow::Result<File> {
    let file = File::options().create(true).append(true).open(log);
    file.with_context(|| format!("opening {}", log.display()))
}

/// Reads a line with its line ending, in any encoding. `None` at the end of the output.
pub(crate) async fn read_line(reader: &mut (impl AsyncBufRead + Unpin)) -> Option<String> {
    let mut line = Vec::new();
    let bytes_read = reader.read_until(b'\n', &mut line).await.ok()?;
    (bytes_read > 0).then(|| String::from_utf8_lossy(&line).into_owned())
}

/// The last lines of `text` that are not blank, each ending in LF.
fn tail(text: &str) -> String {
    let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    let last_lines = &lines[lines.len().saturating_sub(TAIL_LINES)..];
    last_lines.iter().flat_map(|line| [*line, "\n"]).collect()
}

/// The error for a connection that has ended with this output.
pub(super) fn connection_lost(output: &str) -> anyhow::Error {
    match tail(output).trim() {
        "" => anyhow!("the connection was lost"),
        output => anyhow!("the connection was lost: {}", output.replace('\n', " / ")),
    }
}

/// Quotes a script so that every login shell passes it to `sh` unchanged. The syntax of csh and fish
/// differs, but their single quotes are the same except for the characters that are excluded here.
fn quote_for_sh(script: &str) -> String {
    assert!(!script.contains(['\'', '!', '\\', '\n']), "{script}");
    format!("exec sh -c '{script}'")
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use tokio::io::AsyncReadExt as _;

    /// Runs the command on a pseudo-terminal, with `script` of util-linux.
    #[cfg(target_os = "linux")]
    pub(in crate::cluster::hosts) const TERMINAL_SSH_SCRIPT: &str =
        "SHELL=/bin/sh exec script -qec \"$2\" /dev/null";

    /// A local script in place of ssh. It finds all arguments in `$all`, and the command in `$2`.
    pub(in crate::cluster::hosts) fn fake_ssh(script: &str) -> Ssh {
        let script = format!("all=$*; while [ $# -gt 2 ]; do shift; done\n{script}");
        Ssh::new(&["sh", "-c", &script, "ssh"].map(str::to_owned), "host")
    }

    /// Sends every byte value through the connection and back, in a line too long for a terminal.
    async fn assert_binary_safe(ssh: &Ssh) {
        let sent_bytes: Vec<u8> = [b'x'; 5000].into_iter().chain(0..=255).collect();
        let script = format!("echo $$; exec head -c {}", sent_bytes.len());
        let mut session = ssh.start(&script, None).await.expect("it starts");
        session.require_binary("").expect("it is clean");
        session.stdin.write_all(&sent_bytes).await.expect("it reads");
        let mut received_bytes = Vec::new();
        let read_result =
            timeout(START_TIMEOUT, session.stdout.read_to_end(&mut received_bytes)).await;
        read_result.expect("it ends").expect("it is a pipe");
        let expected = [format!("{}\n", session.pid).as_bytes(), &sent_bytes].concat();
        assert!(received_bytes == expected, "{ssh:?}");
    }

    #[tokio::test]
    async fn banners_are_skipped() {
        // More than a pipe holds, Latin-1, the command itself, and no final newline.
        let banner = r#"seq 20000 >&2; printf 'Gr\374ezi\r\n4711\n%s\nLast login' "$2""#;
        assert_binary_safe(&fake_ssh(&format!("{banner}; exec sh -c \"$2\""))).await;
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_terminal_is_made_transparent() {
        let ssh = fake_ssh(TERMINAL_SSH_SCRIPT);
        assert_binary_safe(&ssh).await;
        let directory = tempfile::tempdir().expect("a directory");
        let remote_path = directory.path().join("program");
        let program: Vec<u8> = (0..=255).cycle().take(1 << 20).collect();
        let upload = ssh.upload_program(&program, remote_path.to_str().expect("it is text"));
        upload.await.expect("it arrives");
        assert!(fs::read(remote_path).expect("it is there") == program);
    }

    async fn assert_shells_pass_the_script_on(shells: &[&str]) {
        for shell in shells {
            let status = Command::new(shell).args(["-c", "exit"]).status().await;
            assert!(status.is_ok(), "install {shell}: {status:?}");
            assert_binary_safe(&fake_ssh(&format!("exec {shell} -c \"$2\""))).await;
        }
    }

    #[tokio::test]
    async fn common_login_shells_pass_the_script_on() {
        assert_shells_pass_the_script_on(&["sh", "bash"]).await;
    }

    #[tokio::test]
    #[ignore = "needs zsh, csh, tcsh and fish: run `.ci/long xtask`"]
    async fn other_login_shells_pass_the_script_on() {
        assert_shells_pass_the_script_on(&["zsh", "csh", "tcsh", "fish"]).await;
    }

    #[tokio::test]
    async fn crlf_that_cannot_be_turned_off_is_tolerated_except_in_binary_data() {
        let ssh = fake_ssh(r#"sh -c "$2" | while read -r line; do printf '%s\r\n' "$line"; done"#);
        let session = ssh.start("true", None).await.expect("it starts");
        assert!(session.require_binary("").is_err());
    }

    #[tokio::test]
    async fn the_limits_of_a_server_are_retried_and_other_errors_are_not() {
        let directory = tempfile::tempdir().expect("a directory");
        let [attempts_file, log] = ["count", "log"].map(|name| directory.path().join(name));
        let dropped_error = "kex_exchange_identification: read: Connection reset by peer";
        let sessions_exhausted_error =
            "mux_client_request_session: session request failed: Session open refused by peer";
        for (fails_while, error, expected_attempt_count, should_start) in [
            ("[ $n -le 2 ]", dropped_error, 3, true),
            ("[ \"${all#*-S none}\" = \"$all\" ]", sessions_exhausted_error, 2, true),
            ("true", sessions_exhausted_error, 2, false),
            ("true", "Permission denied (publickey).", 1, false),
        ] {
            let ssh = fake_ssh(&format!(
                "echo >> '{0}'; n=$(wc -l < '{0}')
                 if {fails_while}; then echo '{error}' >&2; exit 255; fi; exec sh -c \"$2\"",
                attempts_file.display()
            ));
            for log in [None, Some(log.as_path())] {
                fs::write(&attempts_file, "").expect("the test directory is writable");
                match ssh.start("true", log).await {
                    Ok(_) => assert!(should_start, "{error}"),
                    Err(start_error) => {
                        assert!(
                            !should_start && start_error.to_string().contains(error),
                            "{start_error}"
                        )
                    }
                }
                assert_eq!(
                    fs::read(&attempts_file).expect("it is there").len(),
                    expected_attempt_count,
                    "{error}"
                );
            }
        }
    }

    #[tokio::test]
    async fn a_login_shell_that_rejects_commands_is_quoted() {
        let ssh = fake_ssh("echo This account is not available.; exit 1");
        let error = ssh.start("true", None).await.err().expect("it fails");
        assert!(error.to_string().contains("not available"), "{error}");
    }

    #[tokio::test]
    async fn a_missing_program_is_named_with_the_remedy() {
        let ssh = Ssh::new(&["/no/such/ssh".to_owned()], "host");
        let error = ssh.start("true", None).await.err().expect("there is none");
        let error = error.to_string();
        assert!(error.starts_with("`/no/such/ssh` cannot be run"), "{error}");
        assert!(error.contains("--ssh"), "{error}");
    }
}
