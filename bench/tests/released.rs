//! API compatibility: programs written for the first release still compile.
//!
//! A public struct with public fields only must not get a new field, because literals name them all. A public
//! enum without `#[non_exhaustive]` must not get a new variant. After a rename the old name still works, and
//! a line here uses it.
#![allow(deprecated, unused, clippy::all, clippy::unwrap_used)]

mod algorithms {
    use bench::algorithms::*;
    fn coordinator(it: Coordinator) {
        match it {
            Coordinator::Together => {}
            Coordinator::Apart => {}
            Coordinator::Replicated => {}
        }
    }
}

mod baseline {
    use bench::baseline::*;
    fn baseline(it: Baseline) {
        match it {
            Baseline::Echo => {}
            Baseline::Unreplicated => {}
            Baseline::UnreplicatedSync => {}
        }
    }
}

mod cost {
    use bench::cost::*;
    fn cost(it: Cost) {
        let Cost { delays, sequential_writes, messages, bytes, writes } = it;
    }
    fn row(it: Row) {
        let Row { algorithm, nodes, cost, survived } = it;
    }
}

mod harness_coordinator_killed {
    use bench::harness::coordinator_killed::*;
    fn step(it: Step) {
        match it {
            Step::OneAsked => {}
            Step::AllAsked => {}
            Step::AllVoted => {}
            Step::OnePreCommitted => {}
            Step::AllPreCommitted => {}
            Step::Decided => {}
            Step::OneTold => {}
            Step::AllTold => {}
        }
    }
    fn ending(it: Ending) {
        match it {
            Ending::Ended(_) => {}
            Ending::Blocked(_) => {}
            Ending::Diverged => {}
        }
    }
    fn cell(it: Cell) {
        let Cell { ending, blocked, locks } = it;
    }
    fn row(it: Row) {
        let Row { step, partition, cells } = it;
    }
}

mod harness_election {
    use bench::harness::election::*;
    fn election(it: Election) {
        let Election { servers, down, ineligible, timeout, delay, sync, cutoff } = it;
    }
}

mod harness_locks {
    use bench::harness::locks::*;
    fn goodput(it: Goodput) {
        let Goodput { elapsed, committed, aborted } = it;
    }
}

mod harness_partial {
    use bench::harness::partial::*;
    fn shape(it: Shape) {
        match it {
            Shape::QuorumLoss => {}
            Shape::Constrained => {}
            Shape::Chain => {}
        }
    }
    fn verdict(it: Verdict) {
        let Verdict { progress, epochs } = it;
    }
}

mod harness_succession {
    use bench::harness::succession::*;
    fn cost(it: Cost) {
        let Cost { delays, messages, bytes } = it;
    }
    fn succession(it: Succession) {
        let Succession { elected, repaired } = it;
    }
}

mod harness_virtual_time {
    use bench::harness::virtual_time::*;
    fn policy(it: Policy) {
        let Policy { name, backoff } = it;
    }
}

mod recorder {
    use bench::recorder::*;
    fn window(it: Window) {
        let Window { warmup, measured, timeout } = it;
    }
    fn kind(it: Kind) {
        match it {
            Kind::Read => {}
            Kind::Write => {}
        }
    }
    fn outcome(it: Outcome) {
        match it {
            Outcome::Done => {}
            Outcome::Failed => {}
            Outcome::Aborted => {}
            Outcome::Timeout => {}
            Outcome::Unknown => {}
        }
    }
    fn sample(it: Sample) {
        let Sample { intended, started, ended, kind, outcome } = it;
    }
    fn counts(it: Counts) {
        let Counts { issued, answered, done, failed, aborted, timeouts } = it;
    }
    fn measured(it: Measured) {
        let Measured {
            counts,
            lost,
            throughput_ops,
            completions_ops,
            latency,
            service,
            reads,
            writes,
            histogram,
            late,
            timeline,
            in_flight,
            rate_times_latency,
        } = it;
    }
}

mod report_compare {
    use bench::report::compare::*;
    fn call(it: Call) {
        match it {
            Call::Worse => {}
            Call::Better => {}
            Call::Open => {}
        }
    }
    fn difference(it: Difference) {
        let Difference { what, metric, ratio, repetitions, by_second, call, loss } = it;
    }
    fn comparison(it: Comparison) {
        let Comparison { differences, left_out } = it;
    }
}

mod report_json {
    use bench::report::json::*;
    fn report(it: Report) {
        let Report { schema, command, environment, runs, searches } = it;
    }
    fn search(it: Search) {
        let Search { algorithm, repetition, bound_us, rate, steps } = it;
    }
    fn search_step(it: SearchStep) {
        let SearchStep { rate, throughput_ops, p99_us, held, why } = it;
    }
    fn environment(it: Environment) {
        let Environment { git, rustc, cpu, cores, kernel, oversubscribed } = it;
    }
    fn run(it: Run) {
        let Run {
            algorithm,
            nodes,
            coordinator,
            clients,
            mode,
            rate,
            payload,
            durability,
            link,
            share,
            seed,
            repetition,
            keys,
            zipf,
            read_ratio,
            warmup_s,
            placement,
            seconds,
            operations,
            failed,
            aborted,
            timeouts,
            throughput_ops,
            latency_us,
            service_us,
            reads_us,
            writes_us,
            stages_us,
            histogram,
            per_operation,
            rss_bytes_max,
            timeline,
            faults,
            check,
            verdict,
            in_flight,
            floor,
        } = it;
    }
    fn floor(it: Floor) {
        let Floor { round_trips, round_trip_us, syncs, sync_us, least_us, ratio } = it;
    }
    fn the_loop(it: Loop) {
        match it {
            Loop::Closed => {}
            Loop::Open => {}
        }
    }
    fn durability(it: Durability) {
        match it {
            Durability::Fsync => {}
            Durability::Memory => {}
        }
    }
    fn latency(it: Latency) {
        let Latency { min, mean, p50, p90, p99, p999, max } = it;
    }
    fn stages(it: Stages) {
        let Stages { queue, sync, network, apply } = it;
    }
    fn per_operation(it: PerOperation) {
        let PerOperation { messages, bytes, syncs, cpu_us } = it;
    }
    fn timeline_point(it: TimelinePoint) {
        let TimelinePoint { second, operations, p50, p99, max } = it;
    }
    fn fault_report(it: FaultReport) {
        let FaultReport { kind, target, node, at_s, outage_ms, recovery, detail } = it;
    }
    fn recovery(it: Recovery) {
        let Recovery { detect_ms, elect_ms, commit_ms, catch_up_ms, resolution_ms } = it;
    }
    fn check_report(it: CheckReport) {
        let CheckReport { kind, operations, ok, detail } = it;
    }
    fn verdict(it: Verdict) {
        let Verdict { valid, reasons } = it;
    }
}

mod statistics {
    use bench::statistics::*;
    fn estimate(it: Estimate) {
        let Estimate { value, interval } = it;
    }
}

mod verdict {
    use bench::verdict::*;
    fn evidence(it: Evidence) {
        let Evidence { in_flight, rate_times_latency, rate, lost, late, load, check } = it;
    }
}

mod workload {
    use bench::workload::*;
    fn workload(it: Workload) {
        let Workload { keys, zipf, read_ratio, payload, seed } = it;
    }
    fn arrivals(it: Arrivals) {
        match it {
            Arrivals::Poisson => {}
            Arrivals::Constant => {}
        }
    }
}
