//! Commit latency, from propose to decided, in message delays.

use crate::settings;
use bench::{
    algorithms::{self, Visitor},
    harness::{Load, virtual_time::VirtualTime},
};
use consensus_core::runtime::Runnable;
use criterion::{Criterion, criterion_group};

/// `virtual/<algorithm>/n<N>`: virtual time with a constant one-way delay of a millisecond and free
/// disks.
fn in_virtual_time(c: &mut Criterion<settings::VirtualTime>) {
    struct BenchmarkVisitor<'a>(&'a mut Criterion<settings::VirtualTime>);
    impl Visitor for BenchmarkVisitor<'_> {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            let mut group = self.0.benchmark_group(format!("virtual/{}", A::NAME));
            for node_count in [3, 5, 7] {
                group.bench_function(format!("n{node_count}"), |b| {
                    let mut cluster = VirtualTime::<A, L>::new(node_count, &A::Options::default())
                        .expect("the default options fit any number of members");
                    b.iter_custom(|commit_count| {
                        (0..commit_count).map(|_| cluster.decide().expect("nothing fails")).sum()
                    });
                });
            }
            group.finish();
        }
    }
    algorithms::each(&mut BenchmarkVisitor(c));
}

criterion_group! {
    name = benches;
    config = settings::virtual_time_config();
    targets = in_virtual_time
}
