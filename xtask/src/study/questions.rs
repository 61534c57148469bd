//! The prepared questions, and the `cluster` commands that answer them.

use crate::{
    cluster::Batch,
    flags::{Study, StudyFlags},
    variant::Variant,
};
use bench::{algorithms::NAMES, report::study::Topic};

/// One section of the page.
pub(super) struct Question {
    pub(super) study: Study,
    /// The section's anchor on the page, and the directory of its report.
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) text: &'static str,
    /// The rows of this repository's algorithms. The first row of each represents it in the answer.
    variants: &'static str,
    /// Further flags of `cluster`.
    flags: &'static str,
    warmup_s: f64,
    duration_s: f64,
    repeat: u32,
}

/// Three-phase commit runs in quorum mode, the only one that is safe on a real network.
const ALL_ALGORITHMS: &str = "paxos,multipaxos,raft,twophase,threephase:mode=quorum";
/// Every node may coordinate.
const CONTENTION_VARIANTS: &str = "paxos,paxos:backoff=exponential,paxos:backoff=none,multipaxos,raft,\
                          twophase:coordinator=any,\
                          twophase:coordinator=any+locks=wait_die,\
                          twophase:backoff=none+coordinator=any,\
                          threephase:coordinator=any+mode=quorum";
/// Eight clients queue for one key, so their default timeout is longer.
const CONTENTION_TIMEOUT_MS: u64 = 2_000;

/// The time of the first kill in `failover`, unless the run is very short.
const FIRST_KILL_MS: u64 = 250;
/// How long a killed node stays down.
const DOWNTIME_MS: u64 = 1_500;
/// The time between two kills, in which the node must also catch up and resolve its transactions.
const KILL_INTERVAL_MS: u64 = 4_000;
/// Clients in each region.
const CLIENTS_PER_SITE: usize = 4;

/// All sections, in the order of the page.
pub(super) const QUESTIONS: [Question; 7] = [
    Question {
        study: Study::Throughput,
        name: "throughput",
        title: "Throughput",
        text: "How many durable writes per second do three nodes complete as clients are added?",
        variants: ALL_ALGORITHMS,
        flags: "--clients 8,64,256",
        warmup_s: 0.5,
        duration_s: 0.75,
        repeat: 5,
    },
    Question {
        study: Study::Latency,
        name: "latency",
        title: "Commit latency",
        text: "How long does a single client wait for a write, and for a read, on three otherwise \
               idle nodes? Transactions only write.",
        variants: "paxos,paxos:sticky=on,multipaxos,multipaxos:reads=lease,raft,raft:reads=lease,\
                   twophase,threephase:mode=quorum",
        flags: "--clients 1 --keys 1000 --read-ratio 0.5",
        warmup_s: 0.25,
        duration_s: 0.5,
        repeat: 5,
    },
    Question {
        study: Study::Contention,
        name: "contention",
        title: "Contention",
        text: "Eight clients write the same key, through 1 to 8 of nine nodes. Which algorithms keep \
               making progress? Paxos proposers take turns and aborted transactions back off, \
               unless the option backoff says otherwise.",
        variants: CONTENTION_VARIANTS,
        flags: "--nodes 9 --clients 8 --keys 1 --proposers 1,4,8",
        warmup_s: 0.5,
        duration_s: 2.0,
        repeat: 1,
    },
    Question {
        study: Study::Contention,
        name: "contention-delayed",
        title: "Contention over delayed links",
        text: "The same load with 10 ms added to the round trip between nodes. Clients pay it too \
               when they call another node than their own.",
        variants: CONTENTION_VARIANTS,
        flags: "--nodes 9 --clients 8 --keys 1 --proposers 1,2,4,8 --link delay=5ms",
        warmup_s: 0.5,
        duration_s: 2.0,
        repeat: 1,
    },
    Question {
        study: Study::Failover,
        name: "failover",
        title: "Failover",
        text: "The leader, the coordinator, or the Paxos node that clients call is killed repeatedly. \
               How long do clients go without service, and how long do transactions in doubt keep \
               their locks? An unreplicated coordinator is also a participant, so new transactions \
               wait for its restart.",
        // With its default timeouts, three-phase commit would not notice the failure before the
        // restart. These take about as long as an election of the logs.
        variants: "paxos,multipaxos,raft,twophase,threephase:bound=40ms+mode=quorum+votes=150ms",
        // The delay keeps some transactions prepared at every moment.
        flags: "--clients 16 --keys 1000 --read-ratio 0.5 --link delay=2ms",
        warmup_s: 0.5,
        duration_s: 20.0,
        repeat: 2,
    },
    Question {
        study: Study::Regions,
        name: "regions",
        title: "Regions",
        text: "Each node has its own clients. What latency do they see for reads and for writes? \
               Among emulated regions, the leader is in the best one for writes.",
        variants: "paxos,multipaxos,raft,raft:reads=lease,raft:reads=follower",
        flags: "--keys 500 --read-ratio 0.5",
        warmup_s: 1.5,
        duration_s: 5.0,
        repeat: 1,
    },
    Question {
        study: Study::Size,
        name: "size",
        title: "Cluster size",
        text: "What do five and seven nodes cost, compared with three?",
        variants: ALL_ALGORITHMS,
        flags: "--nodes 3,5,7",
        warmup_s: 0.5,
        duration_s: 0.75,
        repeat: 2,
    },
];

impl Question {
    /// The figures that answer it.
    pub(super) fn topic(&self, study_flags: &StudyFlags) -> Topic {
        match self.study {
            Study::Throughput => Topic::Throughput,
            Study::Latency => Topic::Latency,
            Study::Contention => Topic::Contention {
                timeout_ms: study_flags.timeout_ms.unwrap_or(CONTENTION_TIMEOUT_MS),
            },
            Study::Failover => Topic::Failover { downtime_ms: DOWNTIME_MS },
            Study::Regions => Topic::Regions,
            Study::Size => Topic::Size,
        }
    }

    /// The arguments of the `cluster` commands that answer the question on `host_count` hosts. Empty
    /// if it applies to none of the `selected_variants` algorithms.
    ///
    /// # Errors
    /// A refusal if the regions are invalid.
    pub(super) fn commands(
        &self,
        study_flags: &StudyFlags,
        selected_variants: &[Variant],
        host_count: usize,
    ) -> anyhow::Result<Vec<Vec<String>>> {
        let variant_specs = self.variant_specs_for(selected_variants);
        if variant_specs.is_empty() {
            return Ok(Vec::new());
        }
        let mut algorithm_args = vec![vec!["--algorithm".to_owned(), variant_specs.join(",")]];
        if self.study == Study::Failover && variant_specs.iter().any(|spec| spec == "twophase") {
            algorithm_args.push(split_args("--algorithm twophase --coordinator replicated"));
        }
        let common_args = self.arguments(study_flags, host_count)?;
        Ok(algorithm_args
            .into_iter()
            .map(|leading_args| [leading_args, common_args.clone()].concat())
            .collect())
    }

    /// The prepared rows of each selected algorithm. One with options, or one that another crate
    /// registered, is its own row.
    fn variant_specs_for(&self, selected_variants: &[Variant]) -> Vec<String> {
        let mut variant_specs = Vec::new();
        for variant in selected_variants {
            let name = variant.to_string();
            let prepared_specs = self.variants.split(',');
            let prepared_specs =
                prepared_specs.filter(|spec| spec.split(':').next() == Some(name.as_str()));
            let custom_spec = Some(name.as_str()).filter(|name| !NAMES.contains(name));
            for spec in prepared_specs.chain(custom_spec).map(str::to_owned) {
                if !variant_specs.contains(&spec) {
                    variant_specs.push(spec);
                }
            }
        }
        variant_specs
    }

    fn arguments(
        &self,
        study_flags: &StudyFlags,
        host_count: usize,
    ) -> anyhow::Result<Vec<String>> {
        let duration = study_flags
            .duration_seconds
            .unwrap_or(self.duration_s * f64::from(study_flags.duration_factor));
        let mut arguments = split_args(&format!(
            "{} --warmup {} --duration {duration} --repeat {}",
            self.flags,
            self.warmup_s.min(duration),
            study_flags.repeat.unwrap_or(self.repeat),
        ));
        let default_timeout = (self.study == Study::Contention).then_some(CONTENTION_TIMEOUT_MS);
        if let Some(timeout_ms) = study_flags.timeout_ms.or(default_timeout) {
            arguments.push(format!("--timeout={timeout_ms}ms"));
        }
        match self.study {
            Study::Failover => arguments.extend(kill_args((duration * 1e3) as u64)),
            Study::Regions => arguments.extend(placement_args(study_flags, host_count)?),
            _ => {}
        }
        if let Some(file) = &study_flags.hosts {
            arguments.push(format!("--hosts={}", file.display()));
            arguments.push(format!("--ssh={}", study_flags.ssh));
        }
        Ok(arguments)
    }
}

/// As many kills as fit into a run, and at least one.
fn kill_args(duration_ms: u64) -> impl Iterator<Item = String> {
    let first_kill_ms = FIRST_KILL_MS.min(duration_ms / 4);
    (0..(duration_ms / KILL_INTERVAL_MS).max(1)).map(move |index| {
        let offset_ms = first_kill_ms + index * KILL_INTERVAL_MS;
        format!("--fault=kill:leader@{offset_ms}ms+{DOWNTIME_MS}ms")
    })
}

/// The arguments that place nodes and clients. Real hosts have their own distances, so regions are
/// emulated on them only on request.
fn placement_args(study_flags: &StudyFlags, host_count: usize) -> anyhow::Result<Vec<String>> {
    let clients_arg = |site_count| format!("--clients={}", site_count * CLIENTS_PER_SITE);
    let regions_arg = match &study_flags.regions {
        Some(file) => format!("--regions={}", file.display()),
        None if host_count == 0 || study_flags.node_regions.is_some() => {
            "--regions=aws5".to_owned()
        }
        None => {
            let node_count = host_count.max(3);
            return Ok(split_args(&format!(
                "--nodes {node_count} --clients-at all {}",
                clients_arg(node_count)
            )));
        }
    };
    let nodes_at_arg = |list: &str| format!("--nodes-at={list}");
    let mut region_args = vec![regions_arg.clone()];
    region_args.extend(study_flags.node_regions.as_deref().map(nodes_at_arg));
    let regions = Batch::best_region_first(&region_args)?;
    Ok(vec![regions_arg, nodes_at_arg(&regions.join(",")), clients_arg(regions.len())])
}

fn split_args(line: &str) -> Vec<String> {
    line.split_whitespace().map(str::to_owned).collect()
}
