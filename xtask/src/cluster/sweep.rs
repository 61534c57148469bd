//! Sweeps: the combinations of the settings for which a command lists several values.

use crate::flags::ClusterFlags;
use bench::report::model::Setting;

/// One combination of settings.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(super) struct SweepPoint {
    pub(super) node_count: u16,
    /// None without `--proposers`.
    pub(super) proposer_count: Option<u16>,
    pub(super) key_count: u64,
    pub(super) zipf: f64,
    pub(super) payload: u32,
    pub(super) read_ratio: f64,
    pub(super) client_count: u32,
    /// None without `--participants`.
    pub(super) participant_count: Option<u16>,
    /// None without `--conflicts`.
    pub(super) conflicts: Option<f64>,
    /// None for a closed loop.
    pub(super) rate: Option<f64>,
}

/// Every combination, in the order of the lists. The number of clients or the rate changes fastest.
pub(super) fn points(flags: &ClusterFlags, node_counts: &[u16]) -> Vec<SweepPoint> {
    fn expand<T: Copy>(
        points: &mut Vec<SweepPoint>,
        values: &[T],
        set_value: fn(&mut SweepPoint, T),
    ) {
        let mut expanded_points = Vec::new();
        for mut point in points.iter().copied() {
            for value in values {
                set_value(&mut point, *value);
                expanded_points.push(point);
            }
        }
        *points = expanded_points;
    }
    let mut points = vec![SweepPoint::default()];
    expand(&mut points, node_counts, |p, v| p.node_count = v);
    if let Some(proposers) = &flags.proposers {
        expand(&mut points, proposers, |p, v| p.proposer_count = Some(v));
    }
    if let Some(participants) = &flags.participants {
        expand(&mut points, participants, |p, v| p.participant_count = Some(v));
    }
    if let Some(conflicts) = &flags.conflicts {
        expand(&mut points, conflicts, |p, v| p.conflicts = Some(v));
    }
    expand(&mut points, &flags.keys, |p, v| p.key_count = v);
    expand(&mut points, &flags.zipf, |p, v| p.zipf = v);
    expand(&mut points, &flags.payload, |p, v| p.payload = v);
    expand(&mut points, &flags.read_ratio, |p, v| p.read_ratio = v);
    expand(&mut points, &flags.clients, |p, v| p.client_count = v);
    if let Some(rates) = &flags.rate {
        expand(&mut points, rates, |p, v| p.rate = Some(v));
    }
    points
}

/// The settings that have several values. The one with the most values is first: it makes the best
/// axis for a chart.
pub(super) fn swept_settings(flags: &ClusterFlags) -> Vec<Setting> {
    fn optional_len<T>(list: Option<&[T]>) -> usize {
        list.map_or(0, <[T]>::len)
    }
    let mut value_counts = vec![
        (Setting::Nodes, optional_len(flags.nodes.as_deref())),
        (Setting::Proposers, optional_len(flags.proposers.as_deref())),
        (Setting::Keys, flags.keys.len()),
        (Setting::Zipf, flags.zipf.len()),
        (Setting::Payload, flags.payload.len()),
        (Setting::ReadRatio, flags.read_ratio.len()),
        (Setting::Clients, flags.clients.len()),
        (Setting::Rate, optional_len(flags.rate.as_deref())),
        (Setting::Conflicts, optional_len(flags.conflicts.as_deref())),
        (Setting::Participants, optional_len(flags.participants.as_deref())),
    ];
    value_counts.retain(|(_, length)| *length > 1);
    value_counts.sort_by_key(|(_, length)| std::cmp::Reverse(*length));
    value_counts.into_iter().map(|(setting, _)| setting).collect()
}
