//! Checksums of typed states, and the recipe of `docs/guides/testing.md` on broken services.
#![allow(clippy::unwrap_used, clippy::disallowed_types)]

use consensus_core::{
    NodeId,
    typed::{self, Application, Checksum, Typed},
};
use net_quic::{
    ClusterDir,
    simulation::{Simulation, TestCluster, World},
};
use raft::Raft;
use serde::{Deserialize, Serialize};
use std::{
    collections::{BTreeMap, BinaryHeap, HashMap, HashSet},
    time::Duration,
};

const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
enum Bug {
    HashOrder,
    FieldNotInSnapshots,
}

#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
struct Store<const HAS_CHECKSUM: bool> {
    keys: HashSet<u8>,
    listing: Vec<u8>,
    #[serde(skip)]
    writes: u64,
}

impl<const HAS_CHECKSUM: bool> Application for Store<HAS_CHECKSUM> {
    type Command = Option<Bug>;
    type Query = ();
    type Reply = ();

    fn apply(&mut self, bug: Option<Bug>) {
        self.keys.extend(0..50);
        match bug {
            Some(Bug::HashOrder) => self.listing.extend(&self.keys),
            Some(Bug::FieldNotInSnapshots) => self.writes += 1,
            None => {}
        }
    }

    fn read(&self, (): ()) {}

    fn checksum(&self) -> Option<Checksum> {
        HAS_CHECKSUM.then(|| typed::checksum(self.clone()))
    }
}

/// Why `check` fails after a command with `bug`. The command follows the faults, so that no replica
/// gets its effect from another one's snapshot.
fn failure_message<const HAS_CHECKSUM: bool>(
    bug: Option<Bug>,
    check: impl AsyncFn(TestCluster) + 'static,
) -> Option<String> {
    let outcome =
        Simulation::new(1).run(async move |world| {
            let cluster = TestCluster::start::<Raft, _>(&world, 3, |_, _| {
                Typed(Store::<HAS_CHECKSUM>::default())
            });
            world.inject_random_faults(World::FAULTS, Duration::from_secs(1)).await;
            cluster.converge().await;
            let client = cluster.client().typed::<Store<HAS_CHECKSUM>>(TIMEOUT);
            client.call(&bug).await.unwrap();
            check(cluster).await;
        });
    outcome.result.err().map(|failure| failure.to_string())
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn assert_equal_states_detects_divergence_and_fields_missing_from_snapshots() {
    let check =
        async |cluster: TestCluster| cluster.assert_equal_states::<Typed<Store<false>>>().await;
    assert_eq!(failure_message::<false>(None, check), None);
    for (bug, expected_text) in
        [(Bug::HashOrder, "and node 2"), (Bug::FieldNotInSnapshots, "its snapshot restores")]
    {
        let failure = failure_message::<false>(Some(bug), check).unwrap();
        assert!(failure.contains(expected_text), "{failure}");
    }
}

#[test]
#[ignore = "long tier: too slow without optimization"]
fn converge_compares_the_states_or_says_that_it_cannot() {
    let check = async |cluster: TestCluster| {
        cluster.converge().await;
    };
    assert_eq!(failure_message::<true>(None, check), None);
    let divergence_error = failure_message::<true>(Some(Bug::HashOrder), check).unwrap();
    assert!(divergence_error.contains("different checksums"), "{divergence_error}");
    let no_checksum_error = failure_message::<false>(None, check).unwrap();
    assert!(no_checksum_error.contains("cannot be compared"), "{no_checksum_error}");
}

#[test]
fn a_periodic_comparison_without_a_checksum_warns_once() {
    let outcome = Simulation::new(1).traced(true).run(async |world| {
        let addresses = [world.address(NodeId(0))];
        let cluster =
            ClusterDir::open_or_create(&world.root().join("cluster"), &addresses).unwrap();
        let node =
            cluster.start::<Raft, _>(NodeId(1), Typed(Store::<false>::default())).await.unwrap();
        node.compare_checksums_every(Duration::from_secs(1));
        tokio::time::sleep(Duration::from_secs(5)).await;
    });
    outcome.result.unwrap();
    let is_warning = |line: &&String| line.contains("does not implement `checksum`");
    assert_eq!(outcome.trace.iter().filter(is_warning).count(), 1);
}

fn checksum(state: impl Serialize + Send + 'static) -> u64 {
    typed::checksum(state).compute(&|| false).unwrap()
}

#[test]
fn a_typed_checksum_ignores_only_the_order_of_unordered_collections() {
    let nested_map =
        || HashMap::<u8, HashSet<u8>>::from_iter((0..50).map(|key| (key, (0..key).collect())));
    assert_eq!(checksum(nested_map()), checksum(nested_map()));
    assert_eq!(checksum(BinaryHeap::from([3, 1, 2])), checksum(BinaryHeap::from([3, 2, 1])));
    assert_ne!(checksum(vec![1, 2]), checksum(vec![2, 1]));
    assert_ne!(
        checksum(vec![HashSet::from([1]), [2].into()]),
        checksum(vec![HashSet::from([2]), [1].into()])
    );
    assert_ne!(
        checksum(HashMap::from([(1, 1), (2, 2)])),
        checksum(HashMap::from([(1, 2), (2, 1)]))
    );
    assert_ne!(checksum(("ab", "c")), checksum(("a", "bc")));
    assert_ne!(checksum(Some(())), checksum(None::<()>));
    assert_ne!(checksum(Ok::<u8, u8>(1)), checksum(Err::<u8, u8>(1)));
}

/// Replicas of different releases compare their checksums.
#[test]
fn a_typed_checksum_never_changes() {
    let state = (
        Store::<true>::default(),
        BTreeMap::from([("a", Some(0.5))]),
        HashSet::from([-1, 2]),
        Bug::HashOrder,
    );
    assert_eq!(checksum(state), 8_208_064_281_863_645_814);
}
