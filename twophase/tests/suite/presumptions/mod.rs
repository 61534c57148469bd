//! Clusters that a test drives step by step, under each presumption.

use consensus_core::sim::manual_cluster;
use twophase::{Options, Presumption, TwoPhase};

pub(crate) type Cluster = manual_cluster::Cluster<TwoPhase>;

pub(crate) fn cluster(node_count: u16, options: &Options) -> Cluster {
    Cluster::new(node_count, options)
}

pub(crate) fn options_for(presumption: Presumption) -> Options {
    Options { presumption, ..Options::default() }
}

pub(crate) const ALL_PRESUMPTIONS: [Presumption; 3] =
    [Presumption::Abort, Presumption::Commit, Presumption::Nothing];
