//! Closed loop: each client sends its next operation when the previous one completes.

use super::{Load, attempt::Caller, client::LoadClient};
use std::sync::Arc;
use tokio::task::JoinSet;

/// Starts the clients.
pub(super) fn start<C: Caller>(load: &Arc<Load<C>>, clients: Vec<LoadClient>) -> JoinSet<()> {
    let mut running = JoinSet::new();
    for mut client in clients {
        let load = Arc::clone(load);
        running.spawn(async move {
            load.open(&mut client).await;
            loop {
                let intended = load.now();
                if intended >= load.window.end() {
                    break;
                }
                load.records.issue(client.number, intended);
                load.perform(&mut client, intended).await;
            }
        });
    }
    running
}
