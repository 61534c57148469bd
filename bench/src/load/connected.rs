//! Instantiates the load generator for real connections in this crate. Async functions are compiled
//! where they are awaited, and `xtask` is built without optimisation.

use super::{Connections, LoadClient};
use std::{pin::Pin, sync::Arc, time::Duration};
use tokio::task::JoinSet;

/// A load with real connections.
pub type Load = super::Load<Connections>;

/// A boxed future.
pub type Work<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// As [`super::trial`].
pub fn trial(load: &Load) -> Work<'_, anyhow::Result<()>> {
    Box::pin(super::trial(load))
}

/// As [`super::fill`].
pub fn fill<'a>(
    load: &'a Arc<Load>,
    on_progress: &'a mut (dyn FnMut(u64) + Send),
) -> Work<'a, anyhow::Result<()>> {
    Box::pin(super::fill(load, on_progress))
}

/// As [`super::clients`].
pub fn clients(load: &Arc<Load>) -> Work<'_, anyhow::Result<Vec<LoadClient>>> {
    Box::pin(super::clients(load))
}

/// As [`super::clients_at`].
pub fn clients_at(load: &Arc<Load>, site: usize) -> Work<'_, anyhow::Result<Vec<LoadClient>>> {
    Box::pin(super::clients_at(load, site))
}

/// As [`super::start`].
///
/// # Errors
/// When the rate is invalid.
pub fn start(load: &Arc<Load>, clients: Vec<LoadClient>) -> anyhow::Result<JoinSet<()>> {
    super::start(load, clients)
}

/// As [`super::observe()`].
pub fn observe(load: Arc<Load>, client: LoadClient) -> Work<'static, ()> {
    Box::pin(super::observe(load, client))
}

/// As [`super::read_all`].
pub fn read_all<'a>(
    load: &'a Arc<Load>,
    timeout: Duration,
    on_progress: &'a mut (dyn FnMut(usize, usize) + Send),
) -> Work<'a, anyhow::Result<Option<String>>> {
    Box::pin(super::read_all(load, timeout, on_progress))
}

/// As [`super::read_written`].
pub fn read_written<'a>(
    load: &'a Arc<Load>,
    timeout: Duration,
    on_progress: &'a mut (dyn FnMut(usize, usize) + Send),
) -> Work<'a, anyhow::Result<Option<String>>> {
    Box::pin(super::read_written(load, timeout, on_progress))
}

/// As [`super::probe()`].
pub fn probe(load: Arc<Load>, fault_index: usize) -> Work<'static, ()> {
    Box::pin(super::probe(load, fault_index))
}

/// As [`super::serves`].
pub fn serves(load: &Arc<Load>) -> Work<'_, bool> {
    Box::pin(super::serves(load))
}
