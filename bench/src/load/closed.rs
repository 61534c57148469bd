//! Closed loop: each client sends its next operation when the previous one completes.

use super::{Load, attempt::Caller, client::LoadClient};
use std::sync::Arc;
use tokio::task::JoinSet;

/// Starts the clients.
pub(super) fn start<C: Caller>(load: &Arc<Load<C>>, clients: Vec<LoadClient>) -> JoinSet<()> {
    let mut client_tasks = JoinSet::new();
    for mut client in clients {
        let load = Arc::clone(load);
        client_tasks.spawn(async move {
            load.open(&mut client).await;
            loop {
                let intended_start = load.now();
                if intended_start >= load.window.end() {
                    break;
                }
                load.records.issue(client.number, intended_start);
                load.perform(&mut client, intended_start).await;
            }
        });
    }
    client_tasks
}
