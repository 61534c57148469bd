//! Which of two machines under one node ID stays connected. `consensus-core` tests the admission rule.

use super::*;
use crate::transport::admission::Admissions;
use consensus_core::{
    Index,
    admission::{OwnDisk, Roster, Standing},
    contract::replicated_log::{Member, Membership},
};

const PEER: NodeId = NodeId(3);

/// A settled roster in which the peer is an unnamed voter, or an unnamed learner.
fn roster(is_learner: bool) -> Roster {
    let mut members = Membership::default();
    let role_members = match is_learner {
        true => &mut members.learners,
        false => &mut members.voters,
    };
    role_members.push(Member { node: PEER, disk: DiskId::default(), context: bytes::Bytes::new() });
    Roster::new(Index(10), members, Index(10), Standing::Initial)
}

/// Whether `dialing_standing` may connect while `connected_standing` is connected, and after that connection has ended.
fn may_connect(
    roster: Roster,
    accepted_disks: AcceptedDisks,
    connected_standing: Standing,
    dialing_standing: Standing,
) -> [bool; 2] {
    let peer_state = PeerState {
        claim: Some(Claim::new(DiskId(1 << 64), connected_standing)),
        ..PeerState::default()
    };
    let claim = Claim::new(DiskId(2 << 64), dialing_standing);
    let admissions = Admissions::new(OwnDisk::initial(DiskId(9))).with_rosters([roster].into());
    let policy = DiskPolicy { admissions: &admissions, accepted_disks, bootstrap_disk: None };
    [false, true].map(|is_disconnected| {
        let check_result = peer_state.check_disk((PEER, &claim), &policy, is_disconnected);
        check_result.is_ok()
    })
}

#[test]
fn a_later_disk_displaces_an_earlier_one_and_not_the_reverse() {
    let (initial, added) = (Standing::Initial, Standing::Added(Index(30)));
    assert_eq!(may_connect(roster(false), AcceptedDisks::OfMember, initial, added), [true; 2]);
    assert_eq!(may_connect(roster(false), AcceptedDisks::OfMember, added, initial), [false; 2]);
}

#[test]
fn of_two_admitted_disks_the_connected_one_stays() {
    let joining = Standing::Joining;
    assert_eq!(may_connect(roster(true), AcceptedDisks::OfMember, joining, joining), [false, true]);
    assert_eq!(
        may_connect(roster(false), AcceptedDisks::OfGroups, joining, joining),
        [false, true]
    );
}

#[test]
fn accepting_any_disk_forgets_earlier_disks_but_admits_no_blank_voter() {
    let (initial, joining) = (Standing::Initial, Standing::Joining);
    assert_eq!(may_connect(roster(false), AcceptedDisks::Any, initial, initial), [true; 2]);
    assert_eq!(may_connect(roster(false), AcceptedDisks::Any, initial, joining), [false; 2]);
}
