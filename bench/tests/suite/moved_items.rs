//! Items that moved to `consensus-node-core` keep their released paths. `.ci/semver` cannot see that.

#[expect(unused_imports, reason = "the test is that these paths resolve")]
use bench::{
    algorithms::{Coordinator, LogChoices, PlacedVisitor, has_election_timeout},
    ready_made::{Starting, is_hosted, start, start_replica},
    replicated::{Over, OverMultiPaxos, OverRaft, OverShards},
};
