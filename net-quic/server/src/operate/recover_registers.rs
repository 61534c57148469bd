//! The part of `consensus-node recover` for Paxos.

use super::recover::{RecoveredCluster, create_if_requested, unreadable_directory_error};
use crate::{flags::RecoverFlags, node::filter_rejoin_advice, output::showln, progress::Activity};
use consensus_core::GroupId;
use net_quic::recovery::{RegisterSurvivors, Source};
use paxos::Paxos;
use std::net::SocketAddr;

/// Prints what the survivors hold, and creates the new cluster if the flags ask for it.
pub(super) fn recover(
    flags: &RecoverFlags,
    addresses: &[SocketAddr],
) -> anyhow::Result<Option<RecoveredCluster>> {
    let activity = Activity::begin("recover", "reading the surviving data directories");
    let survivors = RegisterSurvivors::read::<Paxos>(&flags.survivors, &paxos::Options::default());
    drop(activity);
    let survivors = survivors.map_err(unreadable_directory_error)?;
    for warning in survivors.warnings() {
        showln!("{}", filter_rejoin_advice(warning.clone(), false));
    }
    let quorum_size = survivors.quorum().map_or("unknown".to_owned(), |size| size.to_string());
    showln!("intact nodes: {}; phase 1 quorum: {quorum_size}", survivors.intact_node_count());
    showln!("kept: the newest value of each of {} keys", survivors.key_count());
    if survivors.is_quorum() {
        showln!("no acknowledged write is lost, if these are the nodes' latest directories");
    } else {
        showln!(
            "LOST: every write that only the missing nodes accepted. They may have acknowledged \
             some, and nothing here can tell how many"
        );
    }
    create_if_requested::<Paxos>(
        flags,
        addresses,
        vec![GroupId::default()],
        Source::Registers(&survivors),
    )
}
