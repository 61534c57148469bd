//! Runs a baseline as a node process, with the same socket and certificates as a protocol but
//! without replication.

use crate::{
    exit_status::{DONE, refused},
    interrupt::terminated,
    node::{config::Config, meet},
    supervised,
};
use bench::baseline::{self, Baseline};
use consensus_core::{Boot, DiskId, NodeId};
use net_quic::{Endpoint, EndpointConfig, Identity, Limits};
use std::collections::BTreeMap;

/// Runs the baseline until SIGTERM.
///
/// # Errors
/// A refusal when it cannot start.
pub(crate) fn run(baseline: Baseline, config: &Config, identity: Identity) -> anyhow::Result<u8> {
    let runtime = config.runtime()?;
    runtime.block_on(serve(baseline, config, identity))
}

async fn serve(baseline: Baseline, config: &Config, identity: Identity) -> anyhow::Result<u8> {
    let termination = terminated()?;
    let gateway = baseline::gateway(baseline, &config.data).map_err(refused)?;
    let endpoint = Endpoint::bind(EndpointConfig {
        node: NodeId(config.node),
        boot: Boot(1),
        disk: DiskId(rand::random()),
        cluster: identity.name().cluster,
        address: config.listen,
        identity,
        members: BTreeMap::new(),
        limits: Limits::default(),
        link: None,
    })
    .map_err(refused)?;
    baseline::serve(&endpoint, gateway);
    if config.supervisor.is_some() {
        // It has no peers, but reports its address like any other node.
        meet(config, endpoint.local_address()?).await?;
    }
    if config.supervisor.is_some_and(|parent| parent.is_remote()) {
        supervised::serve_disk_commands(true, |_| {
            Err("a baseline does not support disk faults".to_owned())
        })?;
    }
    termination.await;
    endpoint.close().await;
    Ok(DONE)
}
