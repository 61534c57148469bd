//! Commit latency, from propose to decided, on this machine.

use crate::settings;
use bench::{
    algorithms::{self, Visitor},
    harness::{Load, quic::Quic},
};
use consensus_core::runtime::Runnable;
use criterion::{Criterion, criterion_group};

/// `quic/<algorithm>/n3`: one commit on real QUIC endpoints on loopback with synced logs, one client.
fn loopback_latency(c: &mut Criterion) {
    struct BenchmarkVisitor<'a>(&'a mut Criterion);
    impl Visitor for BenchmarkVisitor<'_> {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            let mut group = self.0.benchmark_group(format!("quic/{}", A::NAME));
            // Set up once: criterion calls the closure again for every sample of one benchmark.
            let mut cluster = None;
            group.bench_function("n3", |b| {
                let cluster = cluster.get_or_insert_with(|| {
                    let parent_directory = settings::temporary_directory().join("bench-quic");
                    Quic::<A>::new(&parent_directory).expect("three nodes start on loopback")
                });
                b.iter_custom(|commit_count| cluster.run(commit_count));
            });
            group.finish();
        }
    }
    algorithms::each(&mut BenchmarkVisitor(c));
}

criterion_group! {
    name = benches;
    config = settings::wall_time_config();
    targets = loopback_latency
}
