//! Sweeps: the combinations of the settings for which a command lists several values.

use crate::flags::ClusterFlags;
use bench::report::model::Setting;

/// One combination of settings.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(super) struct SweepPoint {
    pub(super) nodes: u16,
    /// None without `--proposers`.
    pub(super) proposers: Option<u16>,
    pub(super) keys: u64,
    pub(super) zipf: f64,
    pub(super) payload: u32,
    pub(super) read_ratio: f64,
    pub(super) clients: u32,
}

/// Every combination, in the order of the lists. The number of clients changes fastest.
pub(super) fn points(flags: &ClusterFlags, node_counts: &[u16]) -> Vec<SweepPoint> {
    fn expand<T: Copy>(points: &mut Vec<SweepPoint>, values: &[T], set: fn(&mut SweepPoint, T)) {
        let mut expanded = Vec::new();
        for mut point in points.iter().copied() {
            for value in values {
                set(&mut point, *value);
                expanded.push(point);
            }
        }
        *points = expanded;
    }
    let mut points = vec![SweepPoint::default()];
    expand(&mut points, node_counts, |p, v| p.nodes = v);
    if let Some(proposers) = &flags.proposers {
        expand(&mut points, proposers, |p, v| p.proposers = Some(v));
    }
    expand(&mut points, &flags.keys, |p, v| p.keys = v);
    expand(&mut points, &flags.zipf, |p, v| p.zipf = v);
    expand(&mut points, &flags.payload, |p, v| p.payload = v);
    expand(&mut points, &flags.read_ratio, |p, v| p.read_ratio = v);
    expand(&mut points, &flags.clients, |p, v| p.clients = v);
    points
}

/// The settings that have several values. The one with the most values is first: it makes the best
/// axis for a chart.
pub(super) fn swept_settings(flags: &ClusterFlags) -> Vec<Setting> {
    let optional_len = |list: &Option<Box<[u16]>>| list.as_ref().map_or(0, |list| list.len());
    let mut lengths = vec![
        (Setting::Nodes, optional_len(&flags.nodes)),
        (Setting::Proposers, optional_len(&flags.proposers)),
        (Setting::Keys, flags.keys.len()),
        (Setting::Zipf, flags.zipf.len()),
        (Setting::Payload, flags.payload.len()),
        (Setting::ReadRatio, flags.read_ratio.len()),
        (Setting::Clients, flags.clients.len()),
    ];
    lengths.retain(|(_, length)| *length > 1);
    lengths.sort_by_key(|(_, length)| std::cmp::Reverse(*length));
    lengths.into_iter().map(|(setting, _)| setting).collect()
}
