//! A remote shell that executes one script after another.

use super::ssh::{Session, Ssh, connection_lost, read_line};
use anyhow::{anyhow, bail};
use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};
use tokio::{
    io::AsyncWriteExt as _,
    sync::{mpsc, oneshot},
    task::JoinSet,
    time::timeout,
};

/// On a terminal `sh` would be interactive and print prompts. `+i` prevents that in dash, and a
/// standard error that is no terminal in bash.
const START_SCRIPT: &str = "if test -t 0; then exec sh +i -s 2>/dev/null; fi; exec sh -s";
/// Time limit for one script.
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a shell may take to clean up after its input closes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// A script for the shell, and where to send the result.
struct Request {
    script: String,
    reply: Option<oneshot::Sender<anyhow::Result<String>>>,
}

/// A handle to the shell. Dropping it closes the shell's input, upon which the shell cleans up.
#[derive(Debug)]
pub(super) struct Shell {
    request_tx: mpsc::UnboundedSender<Request>,
}

/// All shells that were opened, until they have cleaned up. Includes those whose owner was dropped by a Ctrl-C.
#[derive(Clone, Debug, Default)]
pub(crate) struct OpenShells(Arc<Mutex<JoinSet<()>>>);

impl OpenShells {
    fn serve(&self, connection: Connection, request_rx: mpsc::UnboundedReceiver<Request>) {
        self.lock().spawn(connection.serve(request_rx));
    }

    /// Waits until every shell has exited, for at most [`CLOSE_TIMEOUT`].
    pub(crate) async fn wait_for_exit(self) {
        let mut tasks = std::mem::take(&mut *self.lock());
        let join_all = async { while tasks.join_next().await.is_some() {} };
        if timeout(CLOSE_TIMEOUT, join_all).await.is_err() {
            crate::output::eshowln!(
                "warning: a host did not respond within {} s; directories named xtask-* may be left there",
                CLOSE_TIMEOUT.as_secs()
            );
        }
    }

    fn lock(&self) -> MutexGuard<'_, JoinSet<()>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Shell {
    /// Starts the shell.
    ///
    /// # Errors
    /// If the machine cannot be reached.
    pub(super) async fn open(ssh: &Ssh, shells: &OpenShells) -> anyhow::Result<Self> {
        let (request_tx, request_rx) = mpsc::unbounded_channel();
        let connection = Connection {
            session: ssh.start(START_SCRIPT, None).await?,
            status_marker: format!("done-{:x}", rand::random::<u64>()),
        };
        shells.serve(connection, request_rx);
        Ok(Self { request_tx })
    }

    /// Executes a script, and returns its output.
    ///
    /// # Errors
    /// The output of a script that fails; or that the connection was lost.
    pub(super) async fn run_script(&self, script: &str) -> anyhow::Result<String> {
        let (reply_tx, reply_rx) = oneshot::channel();
        // If the shell has ended, the receiver below reports that.
        let _ = self.request_tx.send(Request { script: script.to_owned(), reply: Some(reply_tx) });
        match reply_rx.await {
            Ok(reply) => reply,
            Err(_) => bail!("the connection was lost"),
        }
    }

    /// Executes a script after all earlier ones, without waiting.
    pub(super) fn enqueue_script(&self, script: &str) {
        let _ = self.request_tx.send(Request { script: script.to_owned(), reply: None });
    }
}

struct Connection {
    session: Session,
    /// Marks the line with the status of each script.
    status_marker: String,
}

impl Connection {
    async fn serve(mut self, mut request_rx: mpsc::UnboundedReceiver<Request>) {
        while let Some(request) = request_rx.recv().await {
            let result = match timeout(SCRIPT_TIMEOUT, self.execute(&request.script)).await {
                Ok(result) => result,
                // Later output would be mistaken for that of the next script.
                Err(_) => Err(anyhow!("no response within {} s", SCRIPT_TIMEOUT.as_secs())),
            };
            match (result, request.reply) {
                (Ok(result), Some(reply)) => {
                    let _ = reply.send(result);
                }
                (Ok(_), None) => {}
                // The connection is lost. Callers that still wait notice it because their senders are dropped.
                (Err(error), reply) => {
                    if let Some(reply) = reply {
                        let _ = reply.send(Err(error));
                    }
                    return;
                }
            }
        }
        // The end of the input does not reach a shell on a terminal.
        let _ = self.session.stdin.write_all(b"exit\n").await;
        drop(self.session.stdin);
        let _ = self.session.process.wait().await;
    }

    /// The output of the script; the inner error when its status is not zero.
    async fn execute(&mut self, script: &str) -> anyhow::Result<anyhow::Result<String>> {
        let status_marker = &self.status_marker;
        let text = format!(
            "{{ {script}\n}} </dev/null 2>&1\n_status=$?\necho\necho {status_marker} $_status\n"
        );
        if self.session.stdin.write_all(text.as_bytes()).await.is_err() {
            return Err(self.disconnect_error().await);
        }
        let mut output = Vec::new();
        while let Some(line) = read_line(&mut self.session.stdout).await {
            if let Some(status) = line.strip_prefix(status_marker.as_str()) {
                let output = output.join("\n").trim_end().to_owned();
                return Ok(match status.trim() {
                    "0" => Ok(output),
                    status => Err(anyhow!("{output} (status {status})")),
                });
            }
            output.push(line.trim_end_matches(['\r', '\n']).to_owned());
        }
        Err(self.disconnect_error().await)
    }

    /// Why the connection ended: the error output of ssh.
    async fn disconnect_error(&mut self) -> anyhow::Error {
        connection_lost(&self.session.stderr.tail().await)
    }
}

#[cfg(test)]
mod tests {
    use super::{super::ssh::tests::fake_ssh, *};

    const PLAIN_SSH_SCRIPT: &str = "exec sh -c \"$2\"";

    async fn open_shell(ssh_script: &str, shells: &OpenShells) -> Shell {
        Shell::open(&fake_ssh(ssh_script), shells).await.expect("there is a shell")
    }

    #[tokio::test]
    async fn scripts_run_in_order_and_return_their_output() {
        // The shells end with it.
        let shells = OpenShells::default();
        let shell = open_shell(PLAIN_SSH_SCRIPT, &shells).await;
        shell.enqueue_script("x=7");
        assert_eq!(shell.run_script("echo $x; printf end").await.expect("it works"), "7\nend");
        let error = shell.run_script("echo no; false").await.expect_err("it fails");
        assert_eq!(error.to_string(), "no (status 1)");
        let text = "cat <<'E'\nline $x\nE\ntrue";
        assert_eq!(shell.run_script(text).await.expect("it works"), "line $x");
    }

    #[tokio::test]
    async fn lost_shell_reports_the_reason() {
        // The shells end with it.
        let shells = OpenShells::default();
        let shell = open_shell(PLAIN_SSH_SCRIPT, &shells).await;
        let error = shell.run_script("echo refused >&3; exit 3").await.expect_err("it is gone");
        assert!(error.to_string().contains("the connection was lost"), "{error}");
        let error = shell.run_script("true").await.expect_err("it is gone");
        assert_eq!(error.to_string(), "the connection was lost");
    }

    #[cfg(target_os = "linux")]
    #[tokio::test]
    async fn a_shell_on_a_terminal_prints_no_prompts_and_exits() {
        let shells = OpenShells::default();
        let shell = open_shell(super::super::ssh::tests::TERMINAL_SSH_SCRIPT, &shells).await;
        let text = shell.run_script("cat <<E\none\ntwo\nE").await;
        assert_eq!(text.expect("it works"), "one\ntwo");
        drop(shell);
        let mut tasks = std::mem::take(&mut *shells.lock());
        let exit_result = timeout(SCRIPT_TIMEOUT, tasks.join_next()).await;
        assert!(matches!(exit_result, Ok(Some(Ok(())))), "{exit_result:?}");
    }

    #[tokio::test]
    async fn waiting_for_shells_includes_their_cleanup() {
        let temp_dir = tempfile::tempdir().expect("a temporary directory");
        let file = temp_dir.path().join("shell");
        let shells = OpenShells::default();
        let shell = open_shell(PLAIN_SSH_SCRIPT, &shells).await;
        let trap = format!("trap 'echo bye > {}' EXIT", file.display());
        shell.run_script(&trap).await.expect("it works");
        drop(shell);
        shells.wait_for_exit().await;
        assert_eq!(std::fs::read_to_string(&file).expect("it was written"), "bye\n");
    }
}
