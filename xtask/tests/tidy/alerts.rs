//! Alerts and the dashboard: they read metrics that nodes have, the manual gives a remedy for each
//! alert, and both work for nodes with several groups.

use crate::sources::root;
use serde_json::Value;
use std::fs;

/// Per-node metrics. All other metrics are per group, with a `group` label if the node has several
/// groups.
const OF_THE_NODE: [&str; 8] = [
    "call_duration_seconds",
    "certificate_expiry_timestamp_seconds",
    "group_failed",
    "peer_connected",
    "peer_round_trip_seconds",
    "starts",
    "transport_bytes_total",
    "transport_events_total",
];

fn read(name: &str) -> String {
    fs::read_to_string(root().join(name)).expect("it is there")
}

/// Whether an expression has a result for each group.
fn is_of_groups(expression: &str) -> bool {
    let mut metrics = expression.split("consensus_").skip(1);
    let is_of_node = |metric: &str| OF_THE_NODE.iter().any(|name| metric.starts_with(name));
    let is_summed = ["without (group)", "sum by ("];
    !metrics.all(is_of_node) && !is_summed.iter().any(|sum| expression.contains(sum))
}

#[test]
fn alerts_of_a_group_name_it() {
    let alerts = read("docs/operating/alerts.yml");
    let mut checked = 0;
    for alert in alerts.split("- alert: ").skip(1) {
        let (expression, rest) = alert.split_once("labels:").expect("it has labels");
        if is_of_groups(expression) {
            assert!(rest.contains("$labels.group"), "{alert}");
            checked += 1;
        }
    }
    assert!(checked > 5, "{checked}");
}

/// Prometheus has no target for a pod that waits for a machine, and would count the others alone.
#[test]
fn lost_nodes_are_missed_by_the_number_of_voters() {
    let alerts = read("docs/operating/alerts.yml");
    let (_, alert) = alerts
        .split_once("- alert: ConsensusNoFailureLeft\n")
        .expect("it is there");
    let (expression, _) = alert.split_once("labels:").expect("it has labels");
    assert!(
        expression.contains("consensus_members{kind=\"voter\"}"),
        "{expression}"
    );
}

#[test]
fn the_dashboard_adds_up_the_groups_of_a_node() {
    let dashboard = read("docs/operating/dashboard.json");
    let dashboard: Value = serde_json::from_str(&dashboard).expect("it is JSON");
    let panels = dashboard["panels"].as_array().expect("it has panels");
    let mut expressions = 0;
    for panel in panels {
        for target in panel["targets"].as_array().into_iter().flatten() {
            let expression = target["expr"].as_str().expect("it has one");
            assert!(
                !is_of_groups(expression),
                "{}: {expression}",
                panel["title"]
            );
            // The value is negative after expiry, which must still be visible.
            let is_remaining = expression.ends_with("- time()");
            let defaults = &panel["fieldConfig"]["defaults"];
            let axis_min = match is_remaining {
                true => &defaults["custom"]["axisSoftMin"],
                false => &defaults["min"],
            };
            assert_eq!(axis_min.as_i64(), Some(0), "{}", panel["title"]);
            expressions += 1;
        }
    }
    assert!(expressions > 10, "{expressions}");
}

#[test]
fn every_alert_reads_known_metrics_and_has_instructions() {
    let alerts = read("docs/operating/alerts.yml");
    let manual = read("docs/operating/alerts.md");
    let metrics = read("docs/reference/metrics.md");
    let (_, metrics) = metrics.split_once("\n## Names\n").expect("a section");
    let (metrics, _) = metrics.split_once("\n## ").expect("another one");
    for rest in alerts.split("consensus_").skip(1) {
        let end = rest.find(|character: char| !character.is_ascii_lowercase() && character != '_');
        let name = &rest[..end.unwrap_or(rest.len())];
        let is_known = [format!("`{name}`"), format!("`{name}{{")];
        assert!(is_known.iter().any(|name| metrics.contains(name)), "{name}");
    }
    let names = alerts
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "));
    let names: Vec<_> = names.collect();
    assert!(names.len() > 10, "{names:?}");
    for name in names {
        assert!(manual.contains(&format!("`{name}`")), "{name}");
    }
}
