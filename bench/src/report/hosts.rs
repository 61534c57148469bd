//! The machines of runs with `--hosts`: their distances, their CPU use, and the limit among them.

use super::{
    conditions::printable,
    group::{RunGroup, sorted},
    labels::distinct_title,
    model::{HostFigures, MachineUsage, Run},
    number::{percent, short_time, two_digits},
};

/// Round trips that differ by less than this time or this factor may be noise.
const DISTANCE_NOISE_US: u64 = 5_000;
const DISTANCE_NOISE_FACTOR: f64 = 1.5;

type RoundTrip = fn(&HostFigures) -> Option<u64>;
const BETWEEN_NODES: RoundTrip = |hosts| hosts.node_round_trip_us;
const FROM_CLIENTS: RoundTrip = |hosts| hosts.client_round_trip_us;

/// Whether both round trips are known, and differ by more than noise.
fn differ(a: Option<u64>, b: Option<u64>) -> bool {
    a.zip(b).is_some_and(|(a, b)| {
        a.abs_diff(b) > DISTANCE_NOISE_US
            && a.max(b) as f64 > DISTANCE_NOISE_FACTOR * a.min(b) as f64
    })
}

/// Whether the clients of two runs were at different distances from the nodes.
pub(super) fn client_distances_differ(a: &Run, b: &Run) -> bool {
    let [a, b] = [a, b].map(|run| run.hosts.as_ref().and_then(FROM_CLIENTS));
    differ(a, b)
}

/// The distances in which two reports differ, with both values. A node's estimate rises with a busy
/// moment, so the shortest of all runs with the same emulated links counts.
pub(super) fn distance_differences(ours: &[Run], theirs: &[Run]) -> Vec<String> {
    let describe = |(name, round_trip): (&str, RoundTrip)| {
        ours.iter().find_map(|run| {
            let [a, b] = [ours, theirs].map(|runs| {
                let alike_runs =
                    runs.iter().filter(|other| other.link == run.link && other.nodes == run.nodes);
                alike_runs.filter_map(|other| round_trip(other.hosts.as_ref()?)).min()
            });
            let [our_time, their_time] = [a?, b?].map(|time| format_round_trip(time as f64));
            differ(a, b).then(|| format!("round trip {name} {our_time} and {their_time}"))
        })
    };
    let round_trips = [("between the nodes", BETWEEN_NODES), ("from the clients", FROM_CLIENTS)];
    round_trips.into_iter().filter_map(describe).collect()
}

fn format_round_trip(microseconds: f64) -> String {
    if microseconds.is_nan() { "–".to_owned() } else { short_time(two_digits(microseconds)) }
}

impl RunGroup<'_> {
    fn host_figures(&self) -> impl Iterator<Item = &HostFigures> {
        self.runs.iter().filter_map(|run| run.hosts.as_ref())
    }

    /// The round trips between the nodes and from the clients.
    pub(super) fn round_trip_texts(&self) -> [String; 2] {
        [BETWEEN_NODES, FROM_CLIENTS].map(|round_trip| {
            format_round_trip(
                self.optional_median(|run| Some(round_trip(run.hosts.as_ref()?)? as f64)),
            )
        })
    }

    pub(super) fn is_limited_by_client_link(&self) -> bool {
        self.host_figures().any(|hosts| hosts.is_client_link_limit)
    }

    /// What limited the rate. None without `--hosts`.
    pub(super) fn limit_text(&self) -> Option<String> {
        self.host_figures().next()?;
        let machines = || self.host_figures().flat_map(|hosts| &hosts.machines);
        Some(if self.is_limited_by_client_link() {
            "clients' link".to_owned()
        } else if let Some(machine) = machines().find(|machine| machine.is_limit) {
            format!("CPU of {}", printable(&machine.name))
        } else if machines().all(|machine| machine.cpu_share.is_some()) {
            "no CPU".to_owned()
        } else {
            "unknown".to_owned()
        })
    }
}

/// A table with the CPU use of every machine, the round trips and the limit.
pub(super) struct MachineTable<'a> {
    /// Starts with the algorithm.
    pub(super) header: Vec<String>,
    pub(super) rows: Vec<(&'a RunGroup<'a>, Vec<String>)>,
}

impl<'a> MachineTable<'a> {
    /// None without `--hosts`.
    pub(super) fn of(groups: &'a [RunGroup<'a>]) -> Option<Self> {
        let mut titles = Vec::new();
        let figures = groups.iter().flat_map(RunGroup::host_figures);
        for title in figures.flat_map(|hosts| &hosts.machines).map(column_title) {
            if !titles.contains(&title) {
                titles.push(title);
            }
        }
        let row = |group: &'a RunGroup<'a>| {
            let mut cells = vec![distinct_title(groups, group.first()), group.limit_text()?];
            for title in &titles {
                let share = group.optional_median(|run| {
                    let mut machines = run.hosts.as_ref()?.machines.iter();
                    machines.find(|machine| column_title(machine) == *title)?.cpu_share
                });
                cells.push(if share.is_nan() { "–".to_owned() } else { percent(share) });
            }
            cells.extend(group.round_trip_texts());
            Some((group, cells))
        };
        let rows: Vec<_> = sorted(groups).into_iter().filter_map(row).collect();
        let mut header = vec!["algorithm".to_owned(), "limit".to_owned()];
        header.extend(titles);
        header.extend(["round trip, nodes", "round trip, clients"].map(String::from));
        (!rows.is_empty()).then_some(Self { header, rows })
    }
}

fn column_title(machine: &MachineUsage) -> String {
    let role = if machine.has_nodes { "" } else { ", clients" };
    format!("CPU, {}{role}", printable(&machine.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::{
        compare::Diff,
        model::{Environment, Report},
    };

    fn report(node_round_trip_us: u64, client_round_trip_us: u64) -> Report {
        let machine = |name: &str, has_nodes: bool, cpu_share: f64| MachineUsage {
            name: name.to_owned(),
            has_nodes,
            has_clients: !has_nodes,
            cpu_share: Some(cpu_share),
            is_limit: cpu_share > 0.8,
        };
        let hosts = HostFigures {
            node_round_trip_us: Some(node_round_trip_us),
            client_round_trip_us: Some(client_round_trip_us),
            machines: vec![machine("db1", true, 0.41), machine("load1", false, 0.93)],
            is_client_link_limit: false,
        };
        let mut run = Run {
            algorithm: "raft".into(),
            seconds: 1.0,
            throughput_ops: 1_000.0,
            hosts: Some(hosts),
            ..Run::default()
        };
        run.verdict.valid = true;
        Report::new(String::new(), Environment::default(), vec![run])
    }

    #[test]
    fn every_output_has_the_cpu_use_and_the_limit() {
        let report = report(300, 200);
        for output in [report.to_text(), report.to_html().replace('\u{a0}', " ")] {
            for part in ["CPU of load1", "41 %", "93 %", "300 µs"] {
                assert!(output.contains(part), "{part}: {output}");
            }
        }
    }

    #[test]
    fn runs_at_different_distances_are_neither_joined_nor_compared() {
        assert_eq!(report(300, 200).join(report(900, 2_000), 2, false), Ok(()));
        for (far, expected) in [
            (report(300, 40_000), "from the clients 200 µs and 40 ms"),
            (report(80_000, 200), "between the nodes 300 µs and 80 ms"),
        ] {
            let error = report(300, 200).join(far, 2, false).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
        assert!(Diff::between(&report(300, 200), &report(300, 40_000)).is_empty());
    }
}
