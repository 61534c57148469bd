//! Clients of a replicated log whose history is checked.

use super::TIMEOUT;
use bytes::Bytes;
use consensus_core::{
    Time, Wire,
    check::{History, linearizable},
    kv::{self, Operation},
};
use net_quic::Client;
use std::{
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering::SeqCst},
    },
    time::Instant,
};
use tokio::{sync::watch, task::JoinSet, time::timeout};

/// Clients that write and read a few keys until the test stops them, and record everything.
pub(crate) struct Load {
    should_stop: Arc<AtomicBool>,
    history: Arc<Mutex<History>>,
    completed_ops: watch::Sender<u64>,
    client_tasks: JoinSet<()>,
}

impl Load {
    pub(crate) fn start(shared_client: &Client) -> Self {
        let mut load = Self {
            should_stop: Arc::default(),
            history: Arc::default(),
            completed_ops: watch::Sender::default(),
            client_tasks: JoinSet::new(),
        };
        let started_at = Instant::now();
        for client_index in 0..4 {
            let (should_stop, history) = (Arc::clone(&load.should_stop), Arc::clone(&load.history));
            let (completed_ops, client) = (load.completed_ops.clone(), shared_client.clone());
            load.client_tasks.spawn(async move {
                let now = || Time::from_nanos(started_at.elapsed().as_nanos() as u64);
                let mut session = client.session(TIMEOUT).await.unwrap();
                for round in 0u64.. {
                    if should_stop.load(SeqCst) {
                        return;
                    }
                    let key = Bytes::from(format!("key {}", round % 3));
                    let operation = if round % 4 == 3 {
                        Operation::Get { key }
                    } else {
                        // No other client writes this value. It is large enough to cause snapshots.
                        let value = Bytes::from(format!("{client_index} {round} {:500}", ""));
                        Operation::Put { key, value }
                    };
                    let invocation =
                        history.lock().unwrap().invoke(client_index, now(), operation.clone());
                    // The session's timeout is longer than every change of members, so an error
                    // here is a real one.
                    let result = session.call(kv::encode(&operation)).await.unwrap();
                    let outcome = kv::Outcome::decode(result).unwrap();
                    history.lock().unwrap().answer(invocation, now(), outcome);
                    completed_ops.send_modify(|completed_ops| *completed_ops += 1);
                }
            });
        }
        load
    }

    /// Waits until `operation_count` more operations are done.
    pub(crate) async fn wait_for_operations(&self, operation_count: u64) {
        let mut completed_ops_rx = self.completed_ops.subscribe();
        let target_ops = *completed_ops_rx.borrow() + operation_count;
        let wait = timeout(
            TIMEOUT,
            completed_ops_rx.wait_for(|completed_ops| *completed_ops >= target_ops),
        );
        assert!(wait.await.is_ok(), "the clients do not go on");
    }

    /// Ends the load, and checks that its history is linearizable.
    pub(crate) async fn stop_and_check(self) {
        self.should_stop.store(true, SeqCst);
        for result in self.client_tasks.join_all().await {
            let () = result;
        }
        let history = Arc::into_inner(self.history).unwrap().into_inner().unwrap();
        let report = linearizable::check(&history.finish());
        assert!(report.is_ok(), "{report:?}");
    }
}
