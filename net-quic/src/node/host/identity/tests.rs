use super::{super::disks::PeerDisks, *};
use consensus_core::{
    GroupId,
    contract::replicated_log::{Member, Membership},
};

const DISK: DiskId = DiskId(0x7000_0000_0000_0000_1234_5678_9abc_def0);
const OTHER_DISK: DiskId = DiskId(0x1111_0000_0000_0000_1234_5678_9abc_def0);
const BLANK_DISK: DiskId = DiskId(0x2222_0000_0000_0000_1234_5678_9abc_def0);
const UNNAMED_DISK: DiskId = DiskId(0);
const NODE_3: NodeId = NodeId(3);
const GROUP: GroupId = GroupId(7);

/// Node 3 bootstrapped the group with `DISK`, and is connected with `disk`.
fn connected_with(disk: DiskId) -> MemberDisks {
    let peer_disks = Arc::new(PeerDisks::default());
    peer_disks.register_group(GROUP, [(NODE_3, DISK)].into(), |_| None);
    MemberDisks {
        group: GROUP,
        connected_disk: Box::new(move |node| Some(if node == NODE_3 { disk } else { OTHER_DISK })),
        peer_disks,
        growth: Arc::default(),
    }
}

/// Gives `replica` a log whose entry at `index` lists node 3 as `listed_disk`.
fn install_roster(
    replica: &ReplicaIdentity,
    listed_disk: DiskId,
    (index, commit_index): (u64, u64),
) {
    let voters = [(1, UNNAMED_DISK), (3, listed_disk)].map(|(node, disk)| Member {
        node: NodeId(node),
        disk,
        context: Bytes::new(),
    });
    let members = Membership { voters: voters.into(), ..Membership::default() };
    let (index, commit_index) = (Index(index), Index(commit_index));
    let standing = (replica.own_disk).standing(replica.node, [(index, &members)], commit_index);
    let rosters = [Roster::new(index, members, commit_index, standing)];
    replica.follow_membership(Some(watch::channel(rosters.into()).1), watch::channel(None).1);
}

/// Node 1, whose log lists node 3 as `listed_disk`. Node 3 is connected with `disk`.
fn node_1_replica(listed_disk: DiskId, disk: DiskId) -> ReplicaIdentity {
    let own_disk = OwnDisk::initial(OTHER_DISK);
    let replica = ReplicaIdentity::new(NodeId(1), own_disk, Lsn(0), connected_with(disk));
    install_roster(&replica, listed_disk, (9, 9));
    replica
}

/// A replica of node 3 that joins on `disk`, with an empty log.
fn joining_replica(disk: DiskId, removed_through: u64) -> ReplicaIdentity {
    let own_disk = OwnDisk::replacement(identity(disk, Lsn(removed_through)));
    ReplicaIdentity::new(NODE_3, own_disk, Lsn(removed_through), connected_with(disk))
}

/// A replica of node 3 that the entry at `index` has added.
fn added_replica(disk: DiskId, index: u64, commit_index: u64) -> ReplicaIdentity {
    let replica = joining_replica(disk, 0);
    install_roster(&replica, disk, (index, commit_index));
    replica
}

/// A replica of node 3 that considers itself an initial member.
fn initial_replica(disk: DiskId) -> ReplicaIdentity {
    ReplicaIdentity::new(NODE_3, OwnDisk::initial(disk), Lsn(0), connected_with(disk))
}

fn reaches(from: &ReplicaIdentity, to: &ReplicaIdentity) -> bool {
    let (receiver, sender) = from.address(to.node);
    to.accepts(from.node, receiver, sender)
}

#[test]
fn a_successor_responds_to_no_lagging_node_before_it_has_caught_up() {
    let successor = joining_replica(DISK, 812);
    let reached_by = |listed_disk| reaches(&node_1_replica(listed_disk, DISK), &successor);
    assert!(!reached_by(UNNAMED_DISK) && !reached_by(DISK));
    assert!(!reached_by(identity(DISK, Lsn(900))));
    assert!(reached_by(successor.own_disk.id()));
    install_roster(&successor, successor.own_disk.id(), (20, 20));
    // The replica has caught up. It may lead, and be the only node from which the others can catch
    // up.
    assert!(reached_by(UNNAMED_DISK) && reached_by(DISK));
    assert!(!reached_by(identity(DISK, Lsn(900))));
    assert!(!reached_by(OTHER_DISK), "that is another disk");
}

#[test]
fn a_late_message_of_a_removed_replica_is_rejected() {
    let leader = node_1_replica(identity(DISK, Lsn(812)), DISK);
    let accepted = [0, 812, 900]
        .map(|removed_through| reaches(&joining_replica(DISK, removed_through), &leader));
    assert_eq!(accepted, [false, true, true]);
    assert!(reaches(&joining_replica(DISK, 812), &node_1_replica(UNNAMED_DISK, DISK)));
}

#[test]
fn an_initial_member_that_was_added_again_with_its_disk_is_the_same_replica() {
    let initial_member = initial_replica(DISK);
    assert!(
        reaches(&node_1_replica(DISK, DISK), &initial_member)
            && reaches(&node_1_replica(UNNAMED_DISK, DISK), &initial_member)
    );
    assert!(!reaches(&node_1_replica(identity(DISK, Lsn(812)), DISK), &initial_member));
    assert!(reaches(&initial_member, &node_1_replica(DISK, DISK)));
}

/// Another group has readmitted the node, so it is connected.
#[test]
fn an_empty_disk_is_accepted_once_the_group_has_readmitted_it() {
    let blank_replica = initial_replica(BLANK_DISK);
    assert!(!reaches(&blank_replica, &node_1_replica(UNNAMED_DISK, BLANK_DISK)));
    assert!(reaches(&blank_replica, &node_1_replica(BLANK_DISK, BLANK_DISK)));
    assert!(!reaches(&blank_replica, &node_1_replica(DISK, BLANK_DISK)));
    assert!(reaches(&added_replica(BLANK_DISK, 14, 14), &node_1_replica(UNNAMED_DISK, BLANK_DISK)));
}

#[test]
fn a_node_that_has_missed_a_readmission_and_the_new_disk_reach_each_other() {
    let (lagging_replica, new_replica) =
        (node_1_replica(DISK, BLANK_DISK), added_replica(BLANK_DISK, 14, 14));
    assert!(
        !reaches(&added_replica(BLANK_DISK, 14, 13), &lagging_replica),
        "that entry may be lost"
    );
    assert!(!lagging_replica.should_warn(NODE_3, BLANK_DISK), "no warning was logged");
    assert!(!reaches(&added_replica(BLANK_DISK, 5, 5), &lagging_replica), "it is the earlier disk");
    assert!(!reaches(&lagging_replica, &new_replica));
    assert!(reaches(&new_replica, &lagging_replica) && reaches(&lagging_replica, &new_replica));
    assert!(
        !reaches(&joining_replica(BLANK_DISK, 812), &lagging_replica),
        "another replica on that disk"
    );
}

#[test]
fn a_disk_that_comes_back_after_its_successor_is_rejected() {
    let (lagging_replica, old_replica) = (node_1_replica(DISK, DISK), added_replica(DISK, 9, 9));
    assert!(reaches(&old_replica, &lagging_replica));
    let successor_claim = Claim::new(BLANK_DISK, Standing::Added(Index(14)));
    assert_eq!(lagging_replica.check_claim(NODE_3, &successor_claim), Ok(()));
    assert!(!reaches(&old_replica, &lagging_replica));
}

#[test]
fn each_disk_that_a_node_has_lost_is_warned_about_once() {
    let replica = node_1_replica(UNNAMED_DISK, DISK);
    let should_warn_results =
        [DISK, DISK, OTHER_DISK, OTHER_DISK].map(|disk| replica.should_warn(NODE_3, disk));
    assert_eq!(should_warn_results, [true, false, true, false]);
    assert!(replica.should_warn(NodeId(2), OTHER_DISK));
}
