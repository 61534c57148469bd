use super::{
    Rejection::{NotReadmitted, OtherDisk},
    Standing::{Added, Initial, Joining},
    *,
};
use crate::{
    DiskId, Index, NodeId,
    contract::replicated_log::{Member, Membership},
    service::Group,
};
use alloc::{vec, vec::Vec};

const PEER: NodeId = NodeId(3);
const UNNAMED_DISK: DiskId = DiskId(0);
/// The disks of the peer, in the order in which it had them.
const FIRST_DISK: DiskId = DiskId(1);
const SECOND_DISK: DiskId = DiskId(2);
const THIRD_DISK: DiskId = DiskId(3);

fn member(node: NodeId, disk: DiskId) -> Member {
    let context = bytes::Bytes::new();
    Member { node, disk, context }
}

fn without_peer() -> Membership {
    Membership { voters: vec![member(NodeId(1), UNNAMED_DISK)], ..Membership::default() }
}

fn with_peer_as_voter(disk: DiskId) -> Membership {
    let mut members = without_peer();
    members.voters.push(member(PEER, disk));
    members
}

fn with_peer_as_learner(disk: DiskId) -> Membership {
    Membership { learners: vec![member(PEER, disk)], ..without_peer() }
}

fn roster(members: Membership, index: u64, commit_index: u64) -> Roster {
    Roster::new(Index(index), members, Index(commit_index), Initial)
}

fn added_claim(disk: DiskId, index: u64) -> Claim {
    Claim::new(disk, Added(Index(index)))
}

fn admit_peer(
    roster: &Roster,
    claim: &Claim,
    previous_claim: Option<&Claim>,
) -> Result<(), Rejection> {
    let rosters = core::slice::from_ref(roster);
    admit(Some(rosters), PEER, claim, PeerHistory::new(None, previous_claim))
}

/// The committed memberships of a peer that loses two disks.
fn two_readmissions() -> Vec<(Index, Membership)> {
    let history = [
        (0, with_peer_as_voter(UNNAMED_DISK)),
        (10, without_peer()),
        (20, with_peer_as_learner(SECOND_DISK)),
        (30, with_peer_as_voter(SECOND_DISK)),
        (40, without_peer()),
        (50, with_peer_as_learner(THIRD_DISK)),
        (60, with_peer_as_voter(THIRD_DISK)),
    ];
    history.map(|(index, members)| (Index(index), members)).into()
}

/// Every prefix of that history at the receiver, against every prefix on every disk of the peer.
#[test]
fn a_disk_is_counted_only_for_itself_or_once_it_has_caught_up() {
    let history = two_readmissions();
    let disks = [
        (OwnDisk::initial(FIRST_DISK), 0, 2),
        (OwnDisk::replacement(SECOND_DISK), 2, 5),
        (OwnDisk::replacement(THIRD_DISK), 5, 7),
    ];
    for (receiver_position, (index, members)) in history.iter().enumerate() {
        let receiver = Roster::new(*index, members.clone(), *index, Initial);
        for (disk, added_at, lost_at) in disks {
            for peer_history_len in 1..=lost_at {
                let own_history =
                    history[..peer_history_len].iter().map(|(index, members)| (*index, members));
                let standing = disk.standing(PEER, own_history, Index(u64::MAX));
                let is_listed = disk.is_in(PEER, *index, members);
                let is_later = receiver_position < added_at && added_at < peer_history_len;
                let is_admitted = members.find(PEER).is_none() || is_listed || is_later;
                for bootstrap in [None, Some(FIRST_DISK)] {
                    let (claim, rosters) = (Claim::new(disk.id(), standing), [receiver.clone()]);
                    let history = PeerHistory::new(bootstrap, None);
                    let result = admit(Some(&rosters), PEER, &claim, history);
                    assert_eq!(result.is_ok(), is_admitted, "{claim:?} at {receiver:?}");
                }
            }
        }
    }
}

#[test]
fn an_uncommitted_membership_at_a_higher_index_does_not_outrank_a_claim() {
    let claim = added_claim(THIRD_DISK, 50);
    assert_eq!(admit_peer(&roster(with_peer_as_voter(SECOND_DISK), 70, 49), &claim, None), Ok(()));
    assert_eq!(
        admit_peer(&roster(with_peer_as_voter(SECOND_DISK), 70, 50), &claim, None),
        Err(OtherDisk)
    );
}

#[test]
fn an_earlier_disk_is_rejected_once_a_later_one_was_seen() {
    let (second_claim, third_claim) = (added_claim(SECOND_DISK, 30), added_claim(THIRD_DISK, 50));
    for lagging_receiver in [
        roster(with_peer_as_voter(UNNAMED_DISK), 0, 5),
        roster(with_peer_as_voter(SECOND_DISK), 30, 35),
    ] {
        assert_eq!(admit_peer(&lagging_receiver, &third_claim, Some(&second_claim)), Ok(()));
        assert_eq!(
            admit_peer(&lagging_receiver, &second_claim, Some(&third_claim)),
            Err(OtherDisk)
        );
        assert_eq!(
            admit_peer(&lagging_receiver, &added_claim(SECOND_DISK, 50), Some(&third_claim)),
            Err(OtherDisk)
        );
        // After a restart, a disk may claim a lower index than before.
        assert_eq!(
            admit_peer(&lagging_receiver, &added_claim(THIRD_DISK, 40), Some(&third_claim)),
            Ok(())
        );
    }
    // The log has passed that claim, and has added the second disk again.
    assert_eq!(
        admit_peer(
            &roster(with_peer_as_learner(SECOND_DISK), 50, 50),
            &second_claim,
            Some(&third_claim)
        ),
        Ok(())
    );
}

#[test]
fn an_unnamed_learner_may_have_any_disk_until_it_may_vote() {
    let (blank_claim, initial_claim) =
        (Claim::new(SECOND_DISK, Joining), Claim::new(FIRST_DISK, Initial));
    assert_eq!(
        admit_peer(
            &roster(with_peer_as_learner(UNNAMED_DISK), 20, 20),
            &blank_claim,
            Some(&initial_claim)
        ),
        Ok(())
    );
    let mut joint_members = with_peer_as_learner(UNNAMED_DISK);
    joint_members.outgoing = with_peer_as_voter(UNNAMED_DISK).voters;
    let mut members_with_other_learner = with_peer_as_voter(UNNAMED_DISK);
    members_with_other_learner.learners.push(member(NodeId(4), UNNAMED_DISK));
    let voting_rosters = [
        roster(with_peer_as_learner(UNNAMED_DISK), 20, 19),
        roster(joint_members, 20, 20),
        roster(members_with_other_learner, 20, 20),
    ];
    for roster in voting_rosters {
        assert_eq!(admit_peer(&roster, &blank_claim, None), Err(NotReadmitted), "{roster:?}");
    }
}

#[test]
fn an_unnamed_voter_keeps_its_disk_unless_another_one_is_shown_to_be_later() {
    let roster = roster(with_peer_as_voter(UNNAMED_DISK), 60, 60);
    let (added_early, added_late) = (Added(Index(20)), Added(Index(50)));
    let cases = [
        (Initial, Initial, false),
        (Initial, Joining, true),
        (Initial, added_early, false),
        (added_early, Initial, true),
        (added_early, Joining, true),
        (added_early, added_early, false),
        (added_early, added_late, false),
        (added_late, added_early, true),
    ];
    for (standing, previous_standing, is_admitted) in cases {
        let (claim, previous_claim) =
            (Claim::new(THIRD_DISK, standing), Claim::new(SECOND_DISK, previous_standing));
        let result = admit_peer(&roster, &claim, Some(&previous_claim));
        assert_eq!(result.is_ok(), is_admitted, "{standing:?} after {previous_standing:?}");
        assert_eq!(admit_peer(&roster, &claim, Some(&claim)), Ok(()));
    }
}

/// A node of release 0.1.1 cannot report that its disk is blank.
#[test]
fn without_a_membership_the_bootstrap_disk_decides() {
    let admits = |claim| admit(None, PEER, &claim, PeerHistory::new(Some(FIRST_DISK), None));
    assert_eq!(admits(Claim::new(FIRST_DISK, Initial)), Ok(()));
    assert_eq!(admits(Claim::new(SECOND_DISK, Initial)), Err(NotReadmitted));
    assert_eq!(admits(added_claim(SECOND_DISK, 0)), Ok(()));
}

#[test]
fn every_shard_has_to_admit_a_machine_by_its_own_indexes() {
    let shard_rosters = |standings: [Standing; 2], members: &Membership| {
        let roster = |(log, standing)| Roster { log, standing, ..roster(members.clone(), 30, 35) };
        (1..).zip(standings).map(roster).collect::<Vec<_>>()
    };
    let lagging_receiver = shard_rosters([Initial; 2], &with_peer_as_voter(SECOND_DISK));
    let admits = |standings| {
        let claim = Claim::of(
            OwnDisk::replacement(THIRD_DISK),
            &shard_rosters(standings, &with_peer_as_voter(THIRD_DISK)),
        );
        let result = admit(Some(&lagging_receiver), PEER, &claim, PeerHistory::default());
        (claim.standing, result.is_ok())
    };
    let (added_early, added_late, added_in_all_logs) =
        (Added(Index(20)), Added(Index(50)), Added(Index::ZERO));
    assert_eq!(admits([added_late, added_late]), (added_in_all_logs, true));
    assert_eq!(admits([added_late, added_early]), (added_in_all_logs, false));
    assert_eq!(admits([Joining, added_late]), (Joining, false));
    assert_eq!(Claim::of(OwnDisk::replacement(THIRD_DISK), &[]).standing, Joining);
}

#[test]
fn an_unnamed_member_means_a_disk_from_the_entry_that_added_it() {
    let disks = [
        (OwnDisk::initial(FIRST_DISK), [true, true, true]),
        (OwnDisk::new_node(FIRST_DISK), [false, true, true]),
        (OwnDisk::replacement(FIRST_DISK), [false, false, false]),
        (OwnDisk::replacement(FIRST_DISK).or_unnamed_from(Index(20)), [false, false, true]),
    ];
    for (disk, expected) in disks {
        let is_in = |members| [0, 19, 20].map(|index| disk.is_in(PEER, Index(index), &members));
        assert_eq!(is_in(with_peer_as_voter(UNNAMED_DISK)), expected, "{disk:?}");
        assert_eq!(
            (is_in(with_peer_as_voter(FIRST_DISK)), is_in(with_peer_as_voter(SECOND_DISK))),
            ([true; 3], [false; 3])
        );
        assert_eq!(disk.unnamed_from().is_some(), expected[2]);
    }
}

#[test]
fn a_disk_claims_only_committed_indexes() {
    let history = two_readmissions();
    let standing = |disk: OwnDisk, history_len: usize, commit_index| {
        let own_history = history[..history_len].iter().map(|(index, members)| (*index, members));
        disk.standing(PEER, own_history, Index(commit_index))
    };
    let second_disk = OwnDisk::replacement(SECOND_DISK);
    assert_eq!(standing(second_disk, 3, 19), Added(Index::ZERO));
    assert_eq!(standing(second_disk, 4, 29), Added(Index(20)));
    assert_eq!(standing(second_disk, 4, 30), Added(Index(30)));
    // An initial member that was added again under its disk ID.
    assert_eq!(standing(OwnDisk::initial(SECOND_DISK), 3, 20), Added(Index(20)));
    assert_eq!(standing(OwnDisk::new_node(THIRD_DISK), 0, 0), Added(Index::ZERO));
}

#[test]
fn the_membership_of_a_service_stands_in_for_a_roster() {
    for (is_settled, claimed_index) in [(true, 20), (false, 0)] {
        let group =
            Group { index: Index(20), members: with_peer_as_learner(SECOND_DISK), is_settled };
        let roster = Roster::of_group(&group, PEER, OwnDisk::replacement(SECOND_DISK));
        assert_eq!(
            Claim::of(OwnDisk::replacement(SECOND_DISK), &[roster]),
            added_claim(SECOND_DISK, claimed_index)
        );
    }
}

#[test]
fn an_initial_disk_stays_initial_until_an_entry_names_it() {
    let standing =
        |disk: OwnDisk, members: Membership| disk.standing(PEER, [(Index(5), &members)], Index(5));
    let initial_disk = OwnDisk::initial(FIRST_DISK);
    assert_eq!(standing(initial_disk, with_peer_as_voter(UNNAMED_DISK)), Initial);
    assert_eq!(standing(initial_disk, with_peer_as_voter(FIRST_DISK)), Added(Index(5)));
    let new_node_disk = OwnDisk::new_node(FIRST_DISK);
    assert_eq!(standing(new_node_disk, with_peer_as_voter(UNNAMED_DISK)), Added(Index(5)));
}

#[test]
fn a_claim_gives_each_log_its_own_index() {
    let mut claim = Claim::new(FIRST_DISK, Joining);
    claim.logs = vec![(1, Index(7)), (2, Index(9))];
    let expected = [Added(Index(7)), Added(Index(9)), Joining];
    assert_eq!([1, 2, 3].map(|log| claim.standing_in(log)), expected);
}
