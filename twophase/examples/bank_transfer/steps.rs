//! Fault injection for the tests of this example: kills a process at a named step of a transaction.

use bytes::Bytes;
use consensus_core::{
    Protocol, Time,
    contract::atomic_commit::{Event, Outcome, Request, Transaction, Vote},
    service::{Call, Outbox, Service, external::Resource},
};
use core::task::Waker;
use std::{env, fs::File, io, path::PathBuf, process::Command};

const STEP_NAMES: &str = "asked prepared told carried-out begun named decided";

/// Configured by the environment variable `KILL_AT=STEP:PROCESS`, which kills the process with that
/// PID at that step, once. PID 0 means this process.
///
/// Steps of a participant: `asked`, `prepared`, `told`, `carried-out`; of the coordinator: `begun`,
/// `named`, `decided`.
///
/// With `KILL_ONCE=FILE`, only the first of the processes that share the file kills, and it creates
/// the file.
#[derive(Clone, Default)]
pub(crate) struct KillPlan {
    kill_at: Option<(String, u32)>,
    marker_file: Option<PathBuf>,
}

impl KillPlan {
    pub(crate) fn from_env() -> Result<Self, String> {
        let Ok(text) = env::var("KILL_AT") else {
            return Ok(Self::default());
        };
        let (step, pid) = text.split_once(':').ok_or("KILL_AT=STEP:PROCESS")?;
        if !STEP_NAMES.split(' ').any(|name| name == step) {
            return Err(format!("unknown step `{step}`: use one of {STEP_NAMES}"));
        }
        let pid = pid.parse().map_err(|_| format!("`{pid}` is not a process ID"))?;
        Ok(Self {
            kill_at: Some((step.to_owned(), pid)),
            marker_file: env::var_os("KILL_ONCE").map(PathBuf::from),
        })
    }

    fn on_step(&mut self, step: &str) {
        let Some((_, pid)) = self.kill_at.take_if(|(kill_step, _)| kill_step == step) else {
            return;
        };
        let marker_file = self.marker_file.as_ref();
        if marker_file.is_some_and(|file| File::create_new(file).is_err()) {
            return;
        }
        kill(pid).expect("there is a program to kill with");
    }
}

/// Sends SIGKILL. When this returns, the other process has exited or is about to.
fn kill(pid: u32) -> io::Result<()> {
    let pid = match pid {
        0 => std::process::id(),
        other => other,
    };
    Command::new("kill").args(["-9", &pid.to_string()]).status()?;
    Ok(())
}

/// Wraps a resource or a service, and kills the process at the configured step.
pub(crate) struct KillAtStep<T> {
    inner: T,
    kill_plan: KillPlan,
}

impl<T> KillAtStep<T> {
    pub(crate) const fn new(inner: T, kill_plan: KillPlan) -> Self {
        Self { inner, kill_plan }
    }
}

/// For participants: between the protocol and the database.
impl<R: Resource> Resource for KillAtStep<R> {
    fn woken_by(&mut self, waker: Waker) {
        self.inner.woken_by(waker);
    }

    fn tell(&mut self, event: Event) {
        match &event {
            Event::Prepare { .. } => self.kill_plan.on_step("asked"),
            Event::Commit { .. } => self.kill_plan.on_step("told"),
            _ => {}
        }
        self.inner.tell(event);
    }

    fn is_waiting(&self) -> bool {
        self.inner.is_waiting()
    }

    fn take(&mut self, requests: &mut Vec<Request>) {
        let count_before = requests.len();
        self.inner.take(requests);
        for request in &requests[count_before..] {
            match request {
                Request::Vote { vote: Vote::Yes { .. }, .. } => self.kill_plan.on_step("prepared"),
                Request::Done { .. } => self.kill_plan.on_step("carried-out"),
                _ => {}
            }
        }
    }

    fn checkpoint(&mut self) -> Bytes {
        self.inner.checkpoint()
    }

    fn restore(&mut self, state: Bytes) {
        self.inner.restore(state);
    }

    fn restore_failure(&self) -> Option<&str> {
        self.inner.restore_failure()
    }

    fn forbids_downgrade(&self) -> bool {
        self.inner.forbids_downgrade()
    }

    fn unsettled(&self) -> Vec<Transaction> {
        self.inner.unsettled()
    }

    fn settle(&mut self, transaction: Transaction, outcome: Outcome) -> bool {
        self.inner.settle(transaction, outcome)
    }
}

/// For coordinators: between the clients and the protocol.
impl<P, S> Service<P> for KillAtStep<S>
where
    P: Protocol<Event = Event>,
    S: Service<P>,
{
    fn wrapped(&self) -> Option<&dyn Service<P>> {
        Some(&self.inner)
    }

    fn wrapped_mut(&mut self) -> Option<&mut dyn Service<P>> {
        Some(&mut self.inner)
    }

    fn call(&mut self, now: Time, call: Call, out: &mut Outbox<P>) {
        self.kill_plan.on_step("begun");
        self.inner.call(now, call, out);
    }

    fn event(&mut self, now: Time, event: Event, out: &mut Outbox<P>) {
        match &event {
            Event::Started { .. } => self.kill_plan.on_step("named"),
            Event::Ended { .. } => self.kill_plan.on_step("decided"),
            _ => {}
        }
        self.inner.event(now, event, out);
    }
}
