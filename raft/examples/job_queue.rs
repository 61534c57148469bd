//! A job queue. The leader runs the jobs, which are shell commands. If it fails, the next leader
//! continues.
//!
//! ```text
//! A=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003           # in every terminal
//! cargo run --example job_queue -- /tmp/jobs $A run 1      # and 2, and 3, each in a terminal of its own
//! cargo run --example job_queue -- /tmp/jobs $A add 'echo "this is job $JOB"'
//! cargo run --example job_queue -- /tmp/jobs $A list 10    # the next ten
//! ```
//!
//! `apply` must not run jobs, because every node calls it, and calls it again after a restart. The
//! leader runs them in a separate task, and records each completion with a command.
//!
//! **A job may run twice, even concurrently.** After a leader change, the former leader may still
//! be running a job that the new leader starts under the same number. Send that number, `JOB`, with
//! any action that must not happen twice, such as a payment, so that the receiver can deduplicate
//! it. `EPOCH` increases with each leader, so a receiver that remembers the highest epoch can
//! reject a former leader. A failed `add` may still have added the job, and a retry gets a
//! different number. A payment therefore needs a client-chosen ID in its command.
//!
//! A leader that cannot record a job's success, as on a full disk, retries the record, not the job.
//!
//! Jobs run sequentially, and each is retried until it succeeds: append `|| true` to a job that may
//! fail. `drop` removes a job that blocks the others; if it is running, kill its shell afterwards.
//! Jobs inherit their node's output and fail if that terminal is closed, so redirect the nodes'
//! output to a file.
//!
//! After a restore from a backup, call `raise` before the first `add`: receivers may have seen the
//! next numbers from jobs that were added after the backup. Epochs are reused too, so reset the
//! receivers' highest epoch before the new nodes start.

use consensus_core::{
    Epoch, NodeId,
    runtime::ReplicaWatch,
    typed::{Application, Typed},
};
use net_quic::{ClusterDir, TypedCallError, TypedClient};
use raft::Raft;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    env,
    error::Error,
    io::{self, Write as _},
    process::{ExitCode, Stdio},
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};
use tokio::{process, sync::Mutex, time::sleep};
use tracing_appender::non_blocking::NonBlocking;

/// The pause before a failed job or call is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

type Failure = Box<dyn Error + Send + Sync>;
/// Shell commands by number.
type Jobs = BTreeMap<u64, String>;

#[derive(Clone, Default, Serialize, Deserialize)]
struct Queue {
    last: u64,
    waiting: Jobs,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
enum Command {
    Add(String),
    Finish(u64),
    /// Increases all later job numbers by this offset.
    Raise(u64),
}

impl Application for Queue {
    type Command = Command;
    /// The maximum number of jobs to list.
    type Query = usize;
    type Reply = Jobs;

    fn apply(&mut self, command: Command) -> Jobs {
        match command {
            Command::Add(job) => {
                self.last += 1;
                self.waiting.insert(self.last, job);
            }
            Command::Finish(number) => {
                return self.waiting.remove_entry(&number).into_iter().collect();
            }
            Command::Raise(offset) => self.last += offset,
        }
        Jobs::new()
    }

    fn read(&self, jobs_max: usize) -> Jobs {
        let oldest_jobs = self.waiting.iter().take(jobs_max);
        oldest_jobs.map(|(number, job)| (*number, job.clone())).collect()
    }
}

/// Runs a job and records its completion with `record_completion`.
async fn run_job<F>(
    (number, job): (u64, String),
    epoch: Epoch,
    record_completion: impl Fn(&Command) -> F,
) -> Result<(), Failure>
where
    F: Future<Output = Result<Jobs, TypedCallError>>,
{
    let mut shell = process::Command::new("sh");
    shell.args(["-c", &job]).env("JOB", number.to_string());
    shell.env("EPOCH", epoch.to_string()).stdin(Stdio::null());
    let status = shell.status().await;
    let status = status.map_err(|error| format!("job {number} cannot be started: {error}"))?;
    if !status.success() {
        return Err(format!("job {number} has failed: {status}").into());
    }
    // The job has had its effect, so retry only the report: returning an error would run the job
    // again. `Finish` is idempotent, and also reaches a new leader.
    while let Err(error) = record_completion(&Command::Finish(number)).await {
        let reason = net_quic::explain(&error);
        tracing::warn!("job {number} succeeded; retrying to record that: {reason}");
        sleep(RETRY_DELAY).await;
    }
    // `println!` would panic if the terminal is closed, and block a thread of the node if the
    // output is not read.
    let print = move || writeln!(io::stdout(), "job {number} is done");
    let _ = tokio::task::spawn_blocking(print).await;
    Ok(())
}

struct Worker {
    queue: TypedClient<Queue>,
    watch: ReplicaWatch,
    /// Held while a job runs, which may be longer than the leadership that started it.
    job_lock: Arc<Mutex<()>>,
}

impl Worker {
    /// Runs jobs until it is cancelled, which happens when this node stops leading `epoch`.
    async fn lead(&self, epoch: Epoch) {
        loop {
            if let Err(error) = self.run_next(epoch).await {
                tracing::warn!("{}", net_quic::explain(&*error));
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Runs the next job. If there is none, waits until there may be one.
    async fn run_next(&self, epoch: Epoch) -> Result<(), Failure> {
        let job_guard = Arc::clone(&self.job_lock).lock_owned().await;
        // Read before the query: a job that the reply lacks is in a later entry.
        let applied_before_read = self.watch.progress().applied;
        let Some(job) = self.queue.read(&1).await?.pop_first() else {
            let applied = self.watch.wait_until_applied(applied_before_read.next()).await;
            return applied.map(drop).ok_or("the node has stopped".into());
        };
        // Spawn the job, so that cancellation leaves it neither half done nor unreported.
        let queue = self.queue.clone();
        let job = tokio::spawn(async move {
            let _job_guard = job_guard;
            run_job(job, epoch, |command| queue.call(command)).await
        });
        job.await?
    }
}

const USAGE: &str =
    "usage: job_queue DIR ADDRESS,… run NODE | add JOB | drop NUMBER | list COUNT | raise";

async fn run(stderr: NonBlocking) -> Result<(), Failure> {
    let args: Vec<String> = env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let [dir, addresses, command @ ..] = &args[..] else {
        return Err(USAGE.into());
    };
    if !matches!(command, ["run" | "add" | "drop" | "list", _] | ["raise"]) {
        return Err(USAGE.into());
    }
    let addresses: Result<Vec<_>, _> = addresses.split(',').map(str::parse).collect();
    let cluster = ClusterDir::open_or_create(dir.as_ref(), &addresses?)?;
    let queue_client = cluster.client()?.typed::<Queue>(Duration::from_secs(10));
    let jobs = match command {
        ["run", node] => {
            // Log leader changes and errors.
            let log = tracing_subscriber::fmt().with_writer(stderr);
            log.with_ansi(false).init();
            let (node, state) = (NodeId(node.parse()?), Typed(Queue::default()));
            let mut node = cluster.start::<Raft, _>(node, state).await?;
            let worker = Worker {
                queue: queue_client,
                watch: node.watch().clone(),
                job_lock: Arc::default(),
            };
            // Not spawned: if the worker panics, the process exits and another node takes over.
            let leader_task = node.while_leading(|epoch| worker.lead(epoch));
            let (node_result, ()) = tokio::join!(node.wait(), leader_task);
            return Ok(node_result?);
        }
        ["add", job] => queue_client.call(&Command::Add(job.to_string())).await?,
        ["drop", number] => queue_client.call(&Command::Finish(number.parse()?)).await?,
        ["list", count] => queue_client.read(&count.parse()?).await?,
        _ => {
            // The offset grows at each restore by more than the number of jobs added in between,
            // provided that less than one job is added per millisecond.
            let offset = UNIX_EPOCH.elapsed()?.as_millis() as u64;
            queue_client.call(&Command::Raise(offset)).await?
        }
    };
    for (number, job) in jobs {
        println!("{number} {job}");
    }
    Ok(())
}

#[tokio::main]
async fn main() -> ExitCode {
    // A bounded queue, so that a stalled reader of standard error cannot block a node.
    let (mut stderr, _flush) = tracing_appender::non_blocking(io::stderr());
    let Err(error) = run(stderr.clone()).await else {
        return ExitCode::SUCCESS;
    };
    let _ = writeln!(stderr, "{}", net_quic::explain(&*error));
    ExitCode::FAILURE
}

#[cfg(test)]
mod tests {
    use super::*;
    use consensus_core::service::Refusal;
    use net_quic::SessionError;
    use std::{cell::RefCell, fs, future::ready};

    /// As on a full disk, the leader serves queries, but commands fail.
    #[tokio::test(start_paused = true)]
    async fn a_job_runs_once_although_recording_its_success_fails() {
        let temp_file = tempfile::NamedTempFile::new().unwrap();
        let runs_file = temp_file.path();
        let mut queue = Queue::default();
        queue.apply(Command::Add(format!("echo $JOB >> {}", runs_file.display())));
        let job = queue.read(1).pop_first().unwrap();
        let queue = RefCell::new(queue);
        let failures = [SessionError::Unknown, SessionError::Refused(Refusal::Busy)];
        let failures = RefCell::new(failures.into_iter());
        let record_completion = |command: &Command| match (failures.borrow_mut().next(), command) {
            (Some(failure), _) => ready(Err(failure.into())),
            (None, Command::Finish(job_number)) => {
                ready(Ok(queue.borrow_mut().apply(Command::Finish(*job_number))))
            }
            (None, _) => panic!("expected `Finish`"),
        };
        run_job(job, Epoch::of_term(1), record_completion).await.unwrap();
        assert_eq!(queue.borrow().read(1), Jobs::new());
        assert_eq!(fs::read_to_string(runs_file).unwrap(), "1\n");
        assert_eq!(failures.borrow().len(), 0);
    }
}
