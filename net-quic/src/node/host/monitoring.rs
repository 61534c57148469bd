//! Serves the metrics and probes of all groups of a host on one address.

use super::{Host, Inner};
use crate::node::monitor::{self, Observation};
use std::{io, net::SocketAddr, sync::Arc};

impl Inner {
    fn observation(&self) -> Observation {
        let replicas = self.groups.status_sources().into_iter();
        Observation {
            node_status: Some((&self.node_context).into()),
            replicas: replicas.map(|(group, status_source)| (Some(group), status_source)).collect(),
            groups: self.groups.list(),
            sync_count: self.disk.sync_count(),
        }
    }
}

impl Host {
    /// Serves `GET /metrics` (Prometheus text format), `/readyz` and `/livez` on `address` while
    /// the host runs. Returns the bound address, which is useful with port 0. Requires the
    /// feature `monitor`.
    ///
    /// The metrics are those of [`RunningNode::monitor`](crate::node::RunningNode::monitor), and
    /// per-group metrics have a `group` label. A host is ready when all its running groups are
    /// ready, not counting groups that have removed this node.
    ///
    /// # Errors
    /// If the address cannot be bound.
    pub async fn monitor(&self, address: SocketAddr) -> io::Result<SocketAddr> {
        let listener = monitor::listen(address).await?;
        let address = listener.local_addr()?;
        let node_context = &self.inner.node_context;
        // The server must not keep the host alive, or its disk would stay open.
        let inner = Arc::downgrade(&self.inner);
        let observe =
            move || inner.upgrade().map_or_else(Observation::default, |inner| inner.observation());
        monitor::serve(&node_context.endpoint, listener, observe, node_context.durations.clone());
        Ok(address)
    }

    /// The response body of `GET /metrics`, except for `process_resident_memory_bytes`. Requires the
    /// feature `monitor`.
    #[must_use]
    pub fn metrics(&self) -> String {
        monitor::render_metrics(self.inner.observation(), &self.inner.node_context.durations)
    }

    /// The verdict of `GET /readyz`, for a program with its own HTTP server. Requires the
    /// feature `monitor`.
    ///
    /// # Errors
    /// A sentence with the reason why the host cannot serve clients.
    pub fn readiness(&self) -> Result<(), String> {
        self.inner.observation().check_ready()
    }
}
