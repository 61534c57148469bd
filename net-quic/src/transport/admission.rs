//! The endpoint's side of [`consensus_core::admission`]: the claim that this node sends in its
//! hello, and the rosters against which it checks the claims of its peers.
//!
//! This covers group 0 on every kind of node. A dedicated host closes the connection of a peer that
//! it rejects. A shared host keeps the connection for its other groups, and closes the peer's
//! [`Gate`]. Those groups carry a claim in each message: see `node::host::identity`.

use crate::transport::{
    close,
    handshake::EstablishedConnection,
    hello::{ClaimKind, Hello},
    peer::{AcceptedDisks, Peer},
    shared::Shared,
    stats::Counter,
    tenancy::Tenancy,
};
use consensus_core::{
    DiskId, GroupId, NodeId,
    admission::{Claim, OwnDisk, PeerHistory, Rejection, Roster, Standing, admit},
    service::Group,
};
use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError,
    atomic::{AtomicBool, Ordering::SeqCst},
};

const GROUP_ZERO: GroupId = GroupId(0);

/// The close reason for a connection whose hello is out of date.
const CLAIM_CHANGED: &[u8] = b"the first group has added this node";

/// This node's claim and rosters for group 0.
#[derive(Debug)]
pub(crate) struct Admissions(Mutex<State>);

#[derive(Debug)]
struct State {
    disk: OwnDisk,
    /// `None` until the protocol has started, and if the membership is fixed.
    rosters: Option<Arc<[Roster]>>,
    /// The protocol provides the rosters. Otherwise they are derived from its service's membership.
    has_protocol_rosters: bool,
    claim: Claim,
    /// The number of replicas of group 0 that have started on this endpoint.
    start_count: u64,
    /// The value of `start_count` while the last of them runs.
    running_replica_number: Option<u64>,
}

/// The inputs of the decision whether a peer may connect.
pub(crate) struct DiskPolicy<'a> {
    pub(crate) admissions: &'a Admissions,
    pub(crate) accepted_disks: AcceptedDisks,
    /// The disk with which the peer bootstrapped group 0, if known.
    pub(crate) bootstrap_disk: Option<DiskId>,
}

/// Whether group 0 of a shared host takes the messages of one peer.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    is_open: AtomicBool,
    state: Mutex<GateState>,
}

#[derive(Debug, Default)]
struct GateState {
    /// The replica that the other fields belong to: see [`State::running_replica_number`].
    replica_number: Option<u64>,
    /// The last claim that the replica has accepted.
    accepted_claim: Option<Claim>,
    /// The peer's current claim, if that is rejected.
    rejected_claim: Option<(Claim, Rejection)>,
    /// The disk that the last warning was about.
    warned_disk: Option<DiskId>,
}

impl Gate {
    fn state(&self) -> MutexGuard<'_, GateState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Tells an operator why a group of a shared host drops the messages of a peer.
pub(crate) const fn describe_rejection(rejection: Rejection, claim: &Claim) -> &'static str {
    match (rejection, claim.standing) {
        (Rejection::OtherDisk, Standing::Added(_)) => {
            "dropping messages from a node for which this node's log lists another disk: either it \
             runs on an earlier disk, or one of the two nodes has yet to catch up with its \
             readmission"
        }
        _ => {
            "dropping messages from a node that was a member with another disk, whose promises it \
             has lost: the group has to readmit it"
        }
    }
}

impl Admissions {
    pub(crate) fn new(disk: OwnDisk) -> Self {
        Self(Mutex::new(State {
            disk,
            rosters: None,
            has_protocol_rosters: false,
            claim: Claim::of(disk, &[]),
            running_replica_number: None,
            start_count: 0,
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[cfg(test)]
    pub(crate) fn with_rosters(self, rosters: Arc<[Roster]>) -> Self {
        self.state().rosters = Some(rosters);
        self
    }

    pub(crate) fn rosters(&self) -> Option<Arc<[Roster]>> {
        self.state().rosters.clone()
    }
}

impl Shared {
    /// The hello that this node sends to another node.
    pub(crate) fn hello(&self) -> Hello {
        self.hello.clone().with_claim(&self.admissions.state().claim)
    }

    pub(crate) fn disk_policy(&self, peer: NodeId) -> DiskPolicy<'_> {
        DiskPolicy {
            admissions: &self.admissions,
            accepted_disks: match (self.limits.other_disk, self.tenancy) {
                (true, _) => AcceptedDisks::Any,
                (false, Tenancy::Shared) => AcceptedDisks::OfGroups,
                (false, Tenancy::Dedicated) => AcceptedDisks::OfMember,
            },
            bootstrap_disk: self.bootstrap.bootstrap_disk(GROUP_ZERO, peer),
        }
    }

    /// Applies [`admit`] to the current claim of `peer`. Call it after that claim or the rosters
    /// have changed.
    pub(crate) fn update_gate(&self, peer: &Peer) {
        if !self.tenancy.is_shared() {
            return;
        }
        // All inputs are read under the gate's lock, so the last update has the newest ones.
        let mut gate = peer.gate.state();
        let state = self.admissions.state();
        let (replica_number, rosters) = (state.running_replica_number, state.rosters.clone());
        drop(state);
        if gate.replica_number != replica_number {
            *gate = GateState { replica_number, ..GateState::default() };
        }
        let bootstrap_disk = self.bootstrap.bootstrap_disk(GROUP_ZERO, peer.node);
        // Until the replica runs, its rosters are unknown, and this node's hello claims that it is
        // an initial member.
        let verdict = peer.claim().filter(|_| replica_number.is_some()).map(|claim| {
            let history = PeerHistory::new(bootstrap_disk, gate.accepted_claim.as_ref());
            (admit(rosters.as_deref(), peer.node, &claim, history), claim)
        });
        peer.gate.is_open.store(matches!(verdict, Some((Ok(()), _))), SeqCst);
        gate.rejected_claim = None;
        match verdict {
            Some((Ok(()), claim)) => gate.accepted_claim = Some(claim),
            Some((Err(rejection), claim)) => gate.rejected_claim = Some((claim, rejection)),
            None => {}
        }
    }

    /// Returns a counter if the messages of `peer` for `group` have to be dropped at its gate.
    pub(crate) fn reason_not_to_admit(&self, peer: &Peer, group: GroupId) -> Option<Counter> {
        if group != GROUP_ZERO || !self.tenancy.is_shared() || peer.gate.is_open.load(SeqCst) {
            return None;
        }
        let mut gate = peer.gate.state();
        let Some((claim, rejection)) = &gate.rejected_claim else {
            return Some(Counter::DroppedEarly);
        };
        // Warn only now: a peer that sends nothing may not have started its replica yet.
        let (node, disk, reason) = (peer.node, claim.disk, describe_rejection(*rejection, claim));
        if gate.warned_disk.replace(disk) != Some(disk) {
            tracing::warn!(group = GROUP_ZERO.0, %node, %disk, "{reason}");
        }
        Some(Counter::OtherDisk)
    }

    /// Closes all gates, because the replica of group 0 has stopped.
    pub(crate) fn stop_admitting(&self) {
        self.update_admissions(|state| state.running_replica_number = None);
    }

    /// Sets the disk of a replica of group 0 that has just started.
    pub(crate) fn set_own_disk(&self, disk: OwnDisk, rosters: Option<Arc<[Roster]>>) {
        self.update_admissions(|state| {
            (state.disk, state.has_protocol_rosters) = (disk, rosters.is_some());
            state.rosters = rosters;
            state.start_count += 1;
            state.running_replica_number = Some(state.start_count);
        });
    }

    /// Applies new rosters from the protocol of group 0.
    pub(crate) fn set_rosters(&self, rosters: Arc<[Roster]>) {
        self.update_admissions(|state| state.rosters = Some(rosters));
    }

    /// Applies a new membership from the service of group 0, unless the protocol provides rosters.
    pub(crate) fn set_membership(&self, membership: &Group) {
        self.update_admissions(|state| {
            if !state.has_protocol_rosters {
                let roster = Roster::of_group(membership, self.hello.node, state.disk);
                state.rosters = Some([roster].into());
            }
        });
    }

    fn update_admissions(&self, change: impl FnOnce(&mut State)) {
        let previous_hello = self.hello();
        let mut state = self.admissions.state();
        change(&mut state);
        state.claim = Claim::of(state.disk, state.rosters.as_deref().unwrap_or_default());
        drop(state);
        // A claim is sent only in the hello, so peers learn of a new kind of claim by reconnecting.
        let must_reconnect = !self.is_claim_current(previous_hello.claim_kind());
        for peer in self.peer_table.all() {
            if let Some(connection) = peer.recheck_claim(&self.disk_policy(peer.node)) {
                connection.close(close::CLOSED, b"another disk is the member now");
            } else if must_reconnect && let Some(connection) = peer.disconnect() {
                connection.close(close::CLOSED, CLAIM_CHANGED);
                // The connection's task assumes that it was replaced, and does not report the loss.
                self.report_unreachable(peer.node);
            }
            self.update_gate(&peer);
        }
    }

    /// Whether an earlier hello that claimed `sent_claim` is still adequate.
    fn is_claim_current(&self, sent_claim: ClaimKind) -> bool {
        let disk = self.admissions.state().disk;
        // No log names an earlier disk of a new node, so its peers never need an index.
        disk == OwnDisk::new_node(disk.id()) || sent_claim == self.hello().claim_kind()
    }

    /// Closes a connection whose handshake was in progress when the claim changed. Call it after
    /// the connection has become the peer's current one, so that any later change finds it.
    pub(crate) fn close_if_claim_outdated(
        &self,
        connection: &quinn::Connection,
        established: &EstablishedConnection,
    ) {
        if !self.is_claim_current(established.sent_claim) {
            connection.close(close::CLOSED, CLAIM_CHANGED);
        }
    }
}
