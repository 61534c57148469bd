use super::{super::disks::DisksMet, *};
use consensus_core::contract::replicated_log::{Member, Membership};

const DISK: DiskId = DiskId(0x7000_0000_0000_0000_1234_5678_9abc_def0);
const OTHER: DiskId = DiskId(0x1111_0000_0000_0000_1234_5678_9abc_def0);
const THREE: NodeId = NodeId(3);
const GROUP: GroupId = GroupId(7);

/// All nodes have met node 3 with `DISK`, and it is connected with that.
fn disks() -> MemberDisks {
    connected_with(DISK)
}

fn connected_with(disk: DiskId) -> MemberDisks {
    let met = Arc::new(DisksMet::default());
    met.follow(GROUP, [(THREE, DISK)].into(), |_| None);
    MemberDisks {
        group: GROUP,
        connected: Box::new(move |node| Some(if node == THREE { disk } else { OTHER })),
        met,
    }
}

/// A founder whose log says that node 3 is `identity`.
fn knows(identity: DiskId) -> Names {
    knows_and_meets(identity, disks())
}

fn knows_and_meets(identity: DiskId, disks: MemberDisks) -> Names {
    let names = Names::new((NodeId(1), GROUP), (OTHER, Lsn(0)), true, disks);
    names.follow(naming(identity));
    names
}

/// The members of a log that says so.
fn naming(identity: DiskId) -> watch::Receiver<Option<Arc<Group>>> {
    naming_at(identity, 9, true)
}

fn naming_at(
    identity: DiskId,
    entry: u64,
    is_settled: bool,
) -> watch::Receiver<Option<Arc<Group>>> {
    let voters = [(1, DiskId(0)), (3, identity)].map(|(node, disk)| Member {
        node: NodeId(node),
        disk,
        context: Bytes::new(),
    });
    let members = Membership {
        voters: voters.into(),
        ..Membership::default()
    };
    let group = Group {
        index: Index(entry),
        members,
        is_settled,
    };
    watch::channel(Some(Arc::new(group))).1
}

fn successor(removed: u64) -> Names {
    Names::new((THREE, GROUP), (DISK, Lsn(removed)), false, disks())
}

/// Whether the replica `at` node 3 takes what node 1 sends.
fn reaches(from: &Names, at: &Names) -> bool {
    at.takes(NodeId(1), from.of(THREE), from.sender())
}

#[test]
fn a_successor_answers_no_node_that_lags_before_it_has_caught_up() {
    let (second, has_missed_it) = (successor(812), knows(DiskId(0)));
    assert!(!reaches(&has_missed_it, &second));
    assert!(!reaches(&knows(DISK), &second), "it means the first");
    assert!(!reaches(&knows(identity(DISK, Lsn(900))), &second));
    assert!(reaches(&knows(second.identity), &second));
    assert!(!reaches(&has_missed_it, &second), "its log is empty yet");
    second.follow(naming(second.identity));
    // It has caught up: those that lag may be answered, and have to be, if this one leads.
    assert!(reaches(&has_missed_it, &second) && reaches(&knows(DISK), &second));
    assert!(!reaches(&knows(identity(DISK, Lsn(900))), &second));
    assert!(!reaches(&knows(OTHER), &second), "another disk's");
}

#[test]
fn a_late_message_of_a_removed_replica_is_not_its_successors() {
    let second = successor(812);
    let leader = knows(second.identity);
    let takes = |names: &Names, removed| {
        let sender = successor(removed).sender();
        names.takes(THREE, Name::FOUNDER, sender)
    };
    assert!(!takes(&leader, 0) && takes(&leader, 812) && takes(&leader, 900));
    assert!(takes(&knows(DiskId(0)), 812), "it may lead one that lags");
}

#[test]
fn a_founder_that_was_added_again_with_its_disk_is_the_same_replica() {
    let founder = Names::new((THREE, GROUP), (DISK, Lsn(0)), true, disks());
    assert!(reaches(&knows(DISK), &founder) && reaches(&knows(DiskId(0)), &founder));
    assert!(!reaches(&knows(identity(DISK, Lsn(812))), &founder));
    assert!(knows(DISK).takes(THREE, Name::FOUNDER, founder.sender()));
}

/// Another group has readmitted the node, so it is connected.
#[test]
fn an_empty_disk_is_taken_for_the_founder_once_the_group_has_readmitted_it() {
    let empty = DiskId(0x2222_0000_0000_0000_1234_5678_9abc_def0);
    let blank = |is_founder| {
        let names = Names::new((THREE, GROUP), (empty, Lsn(0)), is_founder, disks());
        names.sender()
    };
    let takes = |identity, sender| {
        let names = knows_and_meets(identity, connected_with(empty));
        names.takes(THREE, Name::FOUNDER, sender)
    };
    assert!(!takes(DiskId(0), blank(true)));
    assert!(takes(empty, blank(true)), "its log may not say so yet");
    assert!(takes(DiskId(0), blank(false)), "it may lead one that lags");
    assert!(!takes(DISK, blank(true)), "it was readmitted before");
}

/// The log may lag behind the second time that the node was readmitted, or its first disk has come back.
#[test]
fn an_operator_is_told_of_an_added_replica_whose_disk_is_not_the_one_in_the_log() {
    let names = knows_and_meets(DISK, connected_with(OTHER));
    let added = Names::new((THREE, GROUP), (OTHER, Lsn(0)), false, disks());
    assert!(!names.takes(THREE, Name::FOUNDER, added.sender()));
    assert!(!names.is_news(THREE, OTHER), "it was not warned about");
}

/// Node 3 on `disk`, whose log names it by that entry.
fn added(disk: DiskId, entry: u64, is_settled: bool) -> Names {
    let names = Names::new((THREE, GROUP), (disk, Lsn(0)), false, disks());
    names.follow(naming_at(disk, entry, is_settled));
    names
}

#[test]
fn a_node_that_has_missed_a_readmission_and_the_new_disk_reach_each_other() {
    let (behind, new) = (
        knows_and_meets(DISK, connected_with(OTHER)),
        added(OTHER, 14, true),
    );
    let takes = |from: &Names| behind.takes(THREE, Name::FOUNDER, from.sender());
    assert!(!takes(&added(OTHER, 14, false)), "that entry may be lost");
    assert!(!takes(&added(OTHER, 5, true)), "it is the earlier disk");
    assert!(!reaches(&behind, &new));
    assert!(takes(&new) && reaches(&behind, &new));
    assert!(takes(&added(OTHER, 14, false)), "it has restarted");
    let forgot = Names::new((THREE, GROUP), (OTHER, Lsn(812)), false, disks());
    assert!(!takes(&forgot), "another replica on that disk");
}

#[test]
fn a_disk_that_comes_back_after_its_successor_is_not_taken() {
    let behind = knows(DISK);
    let takes = || behind.takes(THREE, Name::FOUNDER, added(DISK, 9, true).sender());
    assert!(takes());
    behind.later().insert(THREE, (Index(14), OTHER));
    assert!(!takes());
}

/// Its messages name no replica.
#[test]
fn the_first_group_takes_an_empty_disk_for_the_founder_once_it_has_readmitted_it() {
    let empty = DiskId(0x2222_0000_0000_0000_1234_5678_9abc_def0);
    let takes = |identity, disk, was_added: bool| {
        let joined = was_added.then_some(Index::ZERO);
        knows_and_meets(identity, connected_with(disk)).takes_unnamed(THREE, joined)
    };
    assert!(takes(DiskId(0), DISK, false));
    assert!(!takes(DiskId(0), empty, false) && !takes(DISK, empty, false));
    assert!(takes(empty, empty, false) && takes(DiskId(0), empty, true));
    assert!(!takes(empty, DISK, false), "the old disk has come back");
}

#[test]
fn each_disk_that_a_node_has_lost_is_warned_about_once() {
    let names = knows(DiskId(0));
    let news = [DISK, DISK, OTHER, OTHER].map(|disk| names.is_news(THREE, disk));
    assert_eq!(news, [true, false, true, false]);
    assert!(names.is_news(NodeId(2), OTHER));
}
