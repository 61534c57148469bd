//! Commands decided per second: the protocol alone, and with the tokio runtime around it.

use crate::settings;
use bench::{
    algorithms::{self, Visitor},
    harness::{Load, in_memory::InMemory, in_process::InProcess},
};
use consensus_core::{Contract, runtime::Runnable};
use criterion::{Criterion, SamplingMode, Throughput, criterion_group};

const NODE_COUNTS: [u16; 3] = [3, 5, 7];
const WINDOWS: [usize; 4] = [1, 16, 256, 4096];
/// Nine clients are the baseline of as many on a hot key.
const CLIENT_COUNTS: [u32; 5] = [1, 9, 64, 1024, 4096];
const READER_COUNTS: [u32; 3] = [1, 64, 1024];
const CONTENDER_COUNTS: [u32; 3] = [1, 3, 9];

/// `in_memory/<algorithm>/n<N>_w<W>`: W commands proposed, until every node has decided them.
fn in_memory(c: &mut Criterion) {
    struct BenchmarkVisitor<'a>(&'a mut Criterion);
    impl Visitor for BenchmarkVisitor<'_> {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            let mut group = self.0.benchmark_group(format!("in_memory/{}", A::NAME));
            for (node_count, window) in NODE_COUNTS.iter().flat_map(|n| WINDOWS.map(|w| (*n, w))) {
                group.throughput(Throughput::Elements(window as u64));
                group.bench_function(format!("n{node_count}_w{window}"), |b| {
                    let mut cluster = InMemory::<A, L>::new(node_count, &A::Options::default())
                        .expect("the default options fit any number of members");
                    let timers_before = cluster.timers_fired();
                    b.iter(|| cluster.decide(window));
                    assert_eq!(
                        cluster.timers_fired(),
                        timers_before,
                        "a steady state waits for no timer"
                    );
                });
            }
            group.finish();
        }
    }
    algorithms::each(&mut BenchmarkVisitor(c));
}

/// `in_process/<algorithm>/n3_c<C>`: C concurrent clients, one operation each.
fn in_process(c: &mut Criterion) {
    struct BenchmarkVisitor<'a>(&'a mut Criterion);
    impl Visitor for BenchmarkVisitor<'_> {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            let mut group = self.0.benchmark_group(format!("in_process/{}", A::NAME));
            group.sampling_mode(SamplingMode::Flat);
            for client_count in CLIENT_COUNTS {
                group.throughput(Throughput::Elements(client_count.into()));
                group.bench_function(format!("n3_c{client_count}"), |b| {
                    let mut cluster = InProcess::<A>::new(3, client_count, &A::Options::default())
                        .expect("the default options fit three members");
                    b.iter_custom(|operations_per_client| cluster.run(operations_per_client));
                });
            }
            group.finish();
        }
    }
    algorithms::each(&mut BenchmarkVisitor(c));
}

/// `reads/<algorithm>/n3_c<C>`: C concurrent clients, one linearizable read each. `raft-lease` and
/// `multipaxos-lease` read from the leader's lease, without a round of messages.
fn reads(c: &mut Criterion) {
    fn bench<A: Runnable>(c: &mut Criterion, name: &str, options: &A::Options) {
        let mut group = c.benchmark_group(format!("reads/{name}"));
        group.sampling_mode(SamplingMode::Flat);
        for client_count in READER_COUNTS {
            group.throughput(Throughput::Elements(client_count.into()));
            group.bench_function(format!("n3_c{client_count}"), |b| {
                let mut cluster = InProcess::<A>::new(3, client_count, options)
                    .expect("the options fit three members");
                // Each client reads a key that it has written.
                cluster.run(1);
                b.iter_custom(|operations_per_client| cluster.read(operations_per_client));
            });
        }
        group.finish();
    }
    struct BenchmarkVisitor<'a>(&'a mut Criterion);
    impl Visitor for BenchmarkVisitor<'_> {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            if A::CONTRACT != Contract::AtomicCommit {
                bench::<A>(self.0, A::NAME, &A::Options::default());
            }
        }
    }
    algorithms::each(&mut BenchmarkVisitor(c));
    let mut options = multipaxos::Options::default();
    options.set("lease_ms", "300").expect("a known option");
    bench::<multipaxos::MultiPaxos>(c, "multipaxos-lease", &options);
    let mut options = raft::Options::default();
    options.set("lease_percent", "80").expect("a known option");
    bench::<raft::Raft>(c, "raft-lease", &options);
}

/// `hot_key/<algorithm>/n3_c<C>`: C concurrent clients, one completed write each, all to the same key.
fn hot_key(c: &mut Criterion) {
    struct BenchmarkVisitor<'a>(&'a mut Criterion);
    impl Visitor for BenchmarkVisitor<'_> {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            let mut group = self.0.benchmark_group(format!("hot_key/{}", A::NAME));
            group.sampling_mode(SamplingMode::Flat);
            for client_count in CONTENDER_COUNTS {
                group.throughput(Throughput::Elements(client_count.into()));
                group.bench_function(format!("n3_c{client_count}"), |b| {
                    let mut cluster = InProcess::<A>::new(3, client_count, &A::Options::default())
                        .expect("the default options fit three members");
                    b.iter_custom(|operations_per_client| cluster.contend(operations_per_client));
                });
            }
            group.finish();
        }
    }
    algorithms::each(&mut BenchmarkVisitor(c));
}

criterion_group! {
    name = benches;
    config = settings::wall_time_config();
    targets = in_memory, in_process, reads, hot_key
}
