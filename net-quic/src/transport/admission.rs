//! The endpoint's side of [`consensus_core::admission`]: the claim that this node sends in its
//! hello, and the rosters against which it checks the claims of its peers.

use crate::transport::{
    close,
    handshake::Established,
    hello::{Admission, Hello},
    shared::Shared,
};
use consensus_core::{
    admission::{Claim, OwnDisk, Roster},
    service::Group,
};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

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
    are_from_protocol: bool,
    claim: Claim,
}

impl Admissions {
    pub(crate) fn new(disk: OwnDisk) -> Self {
        Self(Mutex::new(State {
            disk,
            rosters: None,
            are_from_protocol: false,
            claim: Claim::of(disk, &[]),
        }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn rosters(&self) -> Option<Arc<[Roster]>> {
        self.state().rosters.clone()
    }
}

impl Shared {
    /// The hello that this node sends to another node.
    pub(crate) fn hello(&self) -> Hello {
        self.hello
            .clone()
            .with_claim(&self.admissions.state().claim)
    }

    /// Sets the disk of the replica of group 0. A host learns it only when that replica starts.
    pub(crate) fn set_own_disk(&self, disk: OwnDisk, rosters: Option<Arc<[Roster]>>) {
        self.update_admissions(|state| {
            (state.disk, state.are_from_protocol) = (disk, rosters.is_some());
            state.rosters = rosters;
        });
    }

    /// Applies new rosters from the protocol of group 0.
    pub(crate) fn set_rosters(&self, rosters: Arc<[Roster]>) {
        self.update_admissions(|state| state.rosters = Some(rosters));
    }

    /// Applies a new membership from the service of group 0, unless the protocol provides rosters.
    pub(crate) fn set_membership(&self, group: &Group) {
        self.update_admissions(|state| {
            if !state.are_from_protocol {
                let roster = Roster::of_group(group, self.hello.node, state.disk);
                state.rosters = Some([roster].into());
            }
        });
    }

    fn update_admissions(&self, change: impl FnOnce(&mut State)) {
        let before = self.hello();
        let mut state = self.admissions.state();
        change(&mut state);
        state.claim = Claim::of(state.disk, state.rosters.as_deref().unwrap_or_default());
        drop(state);
        // A claim is sent only in the hello, so peers learn of a new kind of claim by reconnecting.
        let reconnects = !self.is_current(before.admission());
        for peer in self.peer_table.all() {
            if let Some(connection) = peer.check_again(&self.admissions, self.accepted_disks()) {
                connection.close(close::CLOSED, b"another disk is the member now");
            } else if reconnects && let Some(connection) = peer.disconnect() {
                connection.close(close::CLOSED, CLAIM_CHANGED);
                // The connection's task assumes that it was replaced, and does not report the loss.
                self.unreachable(peer.node);
            }
        }
    }

    /// Whether an earlier hello that claimed `sent_claim` is still adequate.
    fn is_current(&self, sent_claim: Admission) -> bool {
        let disk = self.admissions.state().disk;
        // No log names an earlier disk of a new node, so its peers never need an index.
        disk == OwnDisk::new_node(disk.id()) || sent_claim == self.hello().admission()
    }

    /// Closes a connection whose handshake was in progress when the claim changed. Call it after
    /// the connection has become the peer's current one, so that any later change finds it.
    pub(crate) fn end_outdated(&self, connection: &quinn::Connection, established: &Established) {
        if !self.is_current(established.sent_claim) {
            connection.close(close::CLOSED, CLAIM_CHANGED);
        }
    }
}
