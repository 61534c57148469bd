use super::{checks::check_membership_faults, *};
use crate::{
    algorithms::Catalogue,
    flags::{Arguments, Command},
};
use clap::Parser as _;
use consensus_core::Contract;

fn parse_flags(line: &str) -> ClusterFlags {
    let args = ["xtask", "cluster"].into_iter().chain(line.split_whitespace());
    match Arguments::parse_from(args).command {
        Command::Cluster(flags) => *flags,
        _ => unreachable!("it is the cluster's"),
    }
}

fn plan_names(line: &str) -> Vec<String> {
    let plans =
        build_plans(&parse_flags(line), &["a", "b"], &[("echo", Durability::Memory)], &[], 7);
    plans
        .expect("it can be run")
        .into_iter()
        .map(|plan| format!("{}{}", plan.name, plan.repetition))
        .collect()
}

#[test]
fn repetitions_are_interleaved_and_baselines_come_last() {
    assert_eq!(plan_names("--repeat 2"), ["a0", "b0", "echo0", "a1", "b1", "echo1"]);
}

#[test]
fn client_counts_are_swept_and_baselines_use_the_largest() {
    let baselines = [("echo", Durability::Memory)];
    let plans = |line: &str| build_plans(&parse_flags(line), &["a", "b"], &baselines, &[], 7);
    let titles = |line: &str| -> Vec<_> {
        let plans = plans(line).expect("it can be run").into_iter();
        plans.map(|plan| (plan.title(), plan.client_count)).collect()
    };
    let expected = [
        ("a, clients: 8", 8),
        ("b, clients: 8", 8),
        ("a, clients: 1", 1),
        ("b, clients: 1", 1),
        ("echo", 8),
    ];
    let expected = expected.map(|(title, clients)| (title.to_owned(), clients));
    assert_eq!(titles("--clients 8,1"), expected);
    let expected = ["a", "b", "echo"].map(|title| (title.to_owned(), 8));
    assert_eq!(titles("--clients 8"), expected);
    assert_eq!(titles("--clients 8 --rate 100")[0].0, "a, 100 /s");
    for open_loop_flag in ["--rate 100", "--search 10ms"] {
        assert!(plans(&format!("--clients 8,1 {open_loop_flag}")).is_err(), "{open_loop_flag}");
        assert!(plans(&format!("--clients 8 {open_loop_flag}")).is_ok(), "{open_loop_flag}");
    }
}

#[test]
fn fault_enables_the_check_and_does_not_apply_to_baselines() {
    let plans = build_plans(
        &parse_flags("--fault kill:1@1s --link delay=1ms"),
        &["a"],
        &[("echo", Durability::Memory)],
        &[],
        7,
    )
    .expect("it can be run");
    assert!(plans[0].checks_history && !plans[1].checks_history);
    assert!(plans[1].faults.events.is_empty() && plans[1].link_spec.is_none());
    assert_eq!((plans[0].node_count, plans[1].node_count), (3, 1));
}

#[test]
fn node_without_durable_state_is_not_restarted() {
    for fault in ["kill:1@1s+1s", "kill:1@1s --fault restart:1@2s"] {
        let flags = parse_flags(&format!("--durability memory --fault {fault}"));
        assert!(build_plans(&flags, &["a"], &[], &[], 7).is_err(), "{fault}");
    }
    let flags = parse_flags("--durability memory --fault kill:1@1s");
    assert!(build_plans(&flags, &["a"], &[], &[], 7).is_ok());
}

#[test]
fn the_default_client_timeout_grows_with_link_delay() {
    for (line, timeout_ms) in
        [("", 1_000), ("--link delay=300ms", 7_000), ("--link delay=300ms --timeout 500", 500)]
    {
        let plans = build_plans(&parse_flags(line), &["a"], &[], &[], 7).expect("it can be run");
        assert_eq!(plans[0].window.timeout, Duration::from_millis(timeout_ms));
        // Slack is measured when the nodes run on other machines.
        let scaled_timeout = plans[0].with_slack(Duration::from_secs(9)).window.timeout;
        let has_explicit_timeout = line.contains("--timeout");
        assert_eq!(scaled_timeout.as_secs(), if has_explicit_timeout { 0 } else { 10 });
    }
}

#[test]
fn election_timeout_applies_only_to_algorithms_with_elections() {
    let flags = parse_flags("--election-timeout 2s");
    let plans = |names: &[&'static str]| build_plans(&flags, names, &[], &[], 7);
    let paxos_and_raft_plans = plans(&["paxos", "raft"]).expect("raft elects");
    let timeouts: Vec<_> = paxos_and_raft_plans.iter().map(|plan| plan.election_timeout).collect();
    assert_eq!(timeouts, [None, Some(Duration::from_secs(2))]);
    // New nodes wait for an election timeout before one becomes leader.
    let startup_timeout = |plan: &Plan| plan.startup_timeout(Duration::ZERO);
    assert!(
        startup_timeout(&paxos_and_raft_plans[1])
            >= startup_timeout(&paxos_and_raft_plans[0]) + 2 * Duration::from_secs(2)
    );
    assert!(plans(&["paxos"]).is_err());
}

#[test]
fn groups_apply_to_replicated_logs_and_not_to_baselines() {
    let contract_of = |name: &str| match name {
        "raft" => Contract::ReplicatedLog,
        _ => Contract::Register,
    };
    let select_algorithms = |line: &str, names: &[&'static str]| {
        splittable_algorithms(&parse_flags(line), names, contract_of)
    };
    let algorithms = ["paxos", "raft"];
    assert_eq!(select_algorithms("", &algorithms).expect("one group"), algorithms);
    assert_eq!(select_algorithms("--groups 8", &algorithms).expect("all"), ["raft"]);
    let error = select_algorithms("--groups 8 --algorithm paxos,raft", &algorithms);
    let error = error.expect_err("paxos was asked for").to_string();
    assert!(error.contains("leave paxos out"), "{error}");

    assert!(select_algorithms("--shards 4", &algorithms).is_err(), "neither has shards");
    let algorithms = ["raft", "twophase"];
    assert_eq!(select_algorithms("--shards 4", &algorithms).expect("all"), ["twophase"]);
    assert!(select_algorithms("--shards 4 --algorithm 2pc,raft", &algorithms).is_err());
    let separate_coordinator_flags = parse_flags("--shards 4 --coordinator apart");
    assert!(build_plans(&separate_coordinator_flags, &["twophase"], &[], &[], 7).is_err());

    let baselines = [("echo", Durability::Memory)];
    let plans =
        |line| build_plans(&parse_flags(line), &["raft"], &baselines, &[], 7).expect("it is good");
    let group_plans = plans("--groups 8");
    assert_eq!((group_plans[0].group_count, group_plans[1].group_count), (8, 1));
    assert_eq!(group_plans[0].title(), "raft, 8 groups");
    let membership_plans = plans("--groups 8 --fault remove:2@1s");
    assert!(check_membership_faults(&membership_plans, contract_of).is_ok());
}

/// Five algorithms and three baselines, with at most two seconds each to start and stop.
#[test]
fn a_plain_run_of_five_algorithms_stays_under_two_minutes() {
    let baselines = [("echo", Durability::Memory); 3];
    let plans = build_plans(&parse_flags(""), &["a", "b", "c", "d", "e"], &baselines, &[], 7);
    let total_time: Duration = plans
        .expect("it can be run")
        .iter()
        .map(|plan| plan.window.end() + Duration::from_secs(2))
        .sum();
    assert!(total_time < Duration::from_secs(120), "{total_time:?}");
}

fn validated_plans(line: &str) -> anyhow::Result<Vec<Plan>> {
    let (flags, catalogue) = (parse_flags(line), Catalogue::of::<placed::Shipped>());
    let variants = catalogue.variants(&flags.algorithm, variant::Defaults::Drop)?;
    let mut plans = build_plans(&flags, &variants, &[("echo", Durability::Memory)], &[], 7)?;
    validate(&mut plans, &flags, catalogue)?;
    Ok(plans)
}

#[test]
fn a_sweep_measures_every_combination_that_differs() {
    let titles = |line: &str| -> Vec<_> {
        let plans = validated_plans(line).expect(line);
        plans.iter().map(Plan::title).collect()
    };
    let expected = [
        "raft:reads=lease, nodes: 3, payload: 16",
        "raft:reads=lease, nodes: 3, payload: 1024",
        "raft:reads=lease, nodes: 5, payload: 16",
        "raft:reads=lease, nodes: 5, payload: 1024",
        "echo, payload: 16",
        "echo, payload: 1024",
    ];
    let line = "--algorithm raft:reads=lease --nodes 3,5 --payload 16,1KiB";
    assert_eq!(titles(line), expected);
    let expected =
        ["raft, read ratio: 0", "twophase, read ratio: 0", "raft, read ratio: 0.9", "echo"];
    assert_eq!(titles("--algorithm raft,2pc --read-ratio 0,0.9"), expected);
}

#[test]
fn regions_decide_the_nodes_the_sites_and_the_length_of_a_lease() {
    let plans = validated_plans("--algorithm raft,raft:reads=lease --regions aws5 --clients 7");
    let plans = plans.expect("it can be run");
    assert_eq!((plans[0].node_count, plans[0].links.region_names().len()), (5, 5));
    assert_eq!([0, 1, 2, 3, 4].map(|site| plans[0].clients_at(site)), [2, 2, 1, 1, 1]);
    assert_eq!(plans[0].election_timeout, None);
    assert_eq!(plans[1].election_timeout, Some(Duration::from_millis(4 * 321)));
    assert!(plans[2].sites.is_empty() && plans[2].links.is_unemulated());
    // As in earlier releases, clients have no location unless they are given one.
    let planet_plans = validated_plans("--link planet=aws5").expect("it can be run");
    assert!(planet_plans[0].sites.is_empty());
    assert_eq!(planet_plans[0].links.region_names(), ["ireland", "california", "singapore"]);
}

#[test]
fn contradictions_are_rejected_before_anything_runs() {
    for (line, expected) in [
        ("--algorithm paxos:phase2=2 --nodes 3,5", "paxos:phase2=2 on 5 nodes"),
        ("--algorithm 2pc:locks=wait_die --shards 2", "options cannot be"),
        ("--proposers 1,4", "raise --nodes"),
        ("--clients-at all --clients 2", "too few for 3 sites"),
        ("--regions aws5 --nodes 7", "no place for 7 nodes"),
        ("--regions aws5 --link delay=1ms", "--regions sets the delays"),
        ("--nodes 3,5 --search 10ms", "one value for nodes"),
        ("--nodes 5,3 --fault kill:4@1s", "kill:4"),
    ] {
        let error = validated_plans(line).expect_err(line).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn baselines_can_be_skipped() {
    for (line, run_count) in [("", 2), ("--no-baselines", 1)] {
        let baselines = [("echo", Durability::Memory)];
        let plans =
            build_plans(&parse_flags(line), &["raft"], &baselines, &[], 7).expect("valid flags");
        assert_eq!(plans.len(), run_count);
    }
}

#[test]
fn conflicts_rates_and_participants_take_lists() {
    let titles = |line: &str| -> Vec<_> {
        let plans = validated_plans(line).expect(line);
        plans.iter().map(Plan::title).collect()
    };
    let expected = ["raft, conflicts: 0 %", "raft, conflicts: 29 %", "echo"];
    assert_eq!(titles("--algorithm raft --conflicts 0,29%"), expected);
    let expected = ["raft, 2000 /s", "raft, 1000 /s", "echo, 2000 /s"];
    assert_eq!(titles("--algorithm raft --rate 2k,1k"), expected);
    let expected =
        ["raft, participants: 3", "twophase, participants: 2", "twophase, participants: 3", "echo"];
    let line = "--algorithm raft,2pc --participants 2,3";
    assert_eq!(titles(line), expected);
    let counts = validated_plans(line).expect(line).into_iter().map(|plan| plan.participant_count);
    assert!(counts.eq([None, Some(2), Some(3), None]));
    let error = validated_plans("--conflicts 10 --keys 64").expect_err("64 clients").to_string();
    assert!(error.contains("raise --keys"), "{error}");
}

#[test]
fn a_lease_follows_a_measured_round_trip_unless_the_user_chose_its_length() {
    let timeout = |line: &str, round_trip_ms| {
        let plan = &validated_plans(line).expect(line)[0];
        plan.with_longer_lease(Duration::from_millis(round_trip_ms))?.election_timeout
    };
    assert_eq!(timeout("--algorithm raft:reads=lease", 160), Some(Duration::from_millis(640)));
    assert_eq!(timeout("--algorithm raft:reads=lease", 1), None);
    assert_eq!(timeout("--algorithm raft:reads=lease --link delay=80ms", 163), None);
    assert_eq!(timeout("--algorithm raft:reads=lease --election-timeout 200ms", 160), None);
    assert_eq!(timeout("--algorithm raft", 160), None);
}

#[test]
fn machines_for_clients_share_a_load_that_has_no_sites_and_no_history() {
    let list = std::path::Path::new("10.0.0.1,clients=10.0.0.8,clients=10.0.0.9");
    let hosts = crate::cluster::read_hosts(list).expect("addresses");
    for (line, expected) in [
        ("", "nodes on 10.0.0.1; clients on 10.0.0.8, 10.0.0.9"),
        ("--clients 1", "nodes on 10.0.0.1; clients on 10.0.0.8"),
        ("--check", "nodes on 10.0.0.1"),
        ("--clients-at all", "nodes on 10.0.0.1"),
    ] {
        let plans = build_plans(&parse_flags(line), &["raft"], &[], &hosts, 7).expect(line);
        assert_eq!(plans[0].describe_placement(), expected);
    }
}
