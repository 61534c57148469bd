//! Sites: the locations of clients, from `--clients-at` and `--proposers`.

use super::link::Links;
use crate::{algorithms::meant, exit_status::refusal};
use consensus_core::NodeId;
use net_quic::LinkControl;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A location of clients.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, Debug)]
pub(crate) struct Site {
    /// The name of its region, or `node 2`.
    pub(crate) name: String,
    /// The number of the node that its clients call first.
    #[serde(rename = "nearest")]
    nearest_node_id: u16,
    /// The emulated round-trip time to each node, starting with node 1.
    round_trips: Vec<Duration>,
}

impl Site {
    /// The site in the region with this index, or beside the node with this index.
    fn at_index(index: usize, links: &Links) -> Self {
        let node_indices = 0..links.node_count();
        let name = match links.regions() {
            Some(regions) => regions.names()[index].clone(),
            None => format!("node {}", index + 1),
        };
        let round_trips: Vec<_> =
            node_indices.clone().map(|node| links.round_trip(index, node)).collect();
        let nearest_index = node_indices.min_by_key(|node| (*node != index, round_trips[*node]));
        Self { name, nearest_node_id: nearest_index.unwrap_or_default() as u16 + 1, round_trips }
    }

    /// The node that its clients call first.
    pub(crate) const fn nearest_node(&self) -> NodeId {
        NodeId(self.nearest_node_id)
    }

    /// The emulated round-trip time to an initial member.
    pub(crate) fn round_trip(&self, node: NodeId) -> Duration {
        self.round_trips[usize::from(node.0) - 1]
    }

    /// The longest emulated round-trip time to a node.
    pub(crate) fn round_trip_max(&self) -> Duration {
        self.round_trips.iter().copied().max().unwrap_or_default()
    }

    /// The emulated links of its clients; none if they have no delay.
    ///
    /// A node cannot tell from which site a packet comes, so requests are delayed by the whole round
    /// trip and responses not at all. The client observes the same latency.
    ///
    /// # Errors
    /// If a delay is too long to be emulated.
    pub(crate) fn link(&self) -> anyhow::Result<Option<LinkControl>> {
        if self.round_trip_max().is_zero() {
            return Ok(None);
        }
        let link = LinkControl::new(0);
        link.command(super::link::DEFAULT_MTU_COMMAND)?;
        for (node, round_trip) in (1..).zip(&self.round_trips) {
            link.command(&format!("delay {node} {}us", round_trip.as_micros()))?;
        }
        Ok(Some(link))
    }
}

/// The sites beside the first `count` nodes.
///
/// # Errors
/// A refusal if there are fewer nodes.
pub(super) fn at_first_nodes(count: u16, links: &Links) -> anyhow::Result<Vec<Site>> {
    let node_count = links.node_count();
    if usize::from(count) > node_count {
        return Err(refusal(format!(
            "--proposers {count} needs as many nodes, but there are {node_count}; raise --nodes"
        )));
    }
    Ok((0..count.into()).map(|index| Site::at_index(index, links)).collect())
}

/// Parses `--clients-at`: `all`, or a list of region names and node numbers.
///
/// # Errors
/// A refusal that lists the known locations.
pub(super) fn parse(list: &str, links: &Links) -> anyhow::Result<Vec<Site>> {
    if list.trim().eq_ignore_ascii_case("all") {
        return Ok((0..links.node_count()).map(|index| Site::at_index(index, links)).collect());
    }
    let invalid_list_error =
        |reason: String| refusal(format!("invalid --clients-at '{list}': {reason}"));
    let find_region = |word: &str| links.regions()?.find(word);
    let find_node = |word: &str| {
        let node_number: usize = word.trim_start_matches("node").trim().parse().ok()?;
        node_number.checked_sub(1).filter(|index| *index < links.node_count())
    };
    let mut indices = Vec::new();
    for word in list.split(',').map(str::trim) {
        let Some(index) = find_region(word).or_else(|| find_node(word)) else {
            let node_range = format!("a node from 1 to {}", links.node_count());
            return Err(invalid_list_error(match links.regions() {
                None => format!("`{word}` is neither all nor {node_range}; names need --regions"),
                Some(regions) => format!(
                    "`{word}` is neither {node_range} nor one of {}{}",
                    regions.names().join(", "),
                    meant(word, regions.names().iter().map(String::as_str))
                ),
            }));
        };
        if indices.contains(&index) {
            return Err(invalid_list_error(format!("`{word}` is listed twice")));
        }
        indices.push(index);
    }
    Ok(indices.into_iter().map(|index| Site::at_index(index, links)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_sites(
        list: &str,
        link: Option<&str>,
    ) -> Result<Vec<(String, u16, Vec<u128>)>, String> {
        let links = Links::new(link, 3).expect("it is valid");
        let sites = parse(list, &links).map_err(|error| error.to_string())?;
        let describe = |site: Site| {
            let round_trips_ms = site.round_trips.iter().map(Duration::as_millis).collect();
            (site.name, site.nearest_node_id, round_trips_ms)
        };
        Ok(sites.into_iter().map(describe).collect())
    }

    #[test]
    fn client_has_the_link_delays_of_its_node() {
        let all_sites = parse_sites("all", Some("delay=5ms,jitter=1ms")).expect("it is valid");
        assert_eq!(all_sites.len(), 3);
        assert_eq!(all_sites[1], ("node 2".to_owned(), 2, vec![10, 0, 10]));
        let undelayed_sites = parse_sites("3", None).expect("it is valid");
        assert_eq!(undelayed_sites, [("node 3".to_owned(), 3, vec![0, 0, 0])]);
    }

    #[test]
    fn a_region_without_a_node_calls_the_nearest_one() {
        let expected = [
            ("são paulo".to_owned(), 2, vec![181, 173, 321]),
            ("singapore".to_owned(), 3, vec![176, 173, 0]),
        ];
        let listed_sites = parse_sites("São Paulo, 3", Some("planet=aws5"));
        assert_eq!(listed_sites.expect("it is valid"), expected);
    }

    #[test]
    fn an_unknown_site_is_rejected_with_the_known_ones() {
        for (list, link, expected) in [
            ("4", None, "a node from 1 to 3"),
            ("0", None, "a node from 1 to 3"),
            ("irland", Some("planet=aws5"), "did you mean ireland?"),
            ("ireland,1", Some("planet=aws5"), "`1` is listed twice"),
        ] {
            let error = parse_sites(list, link).expect_err(list);
            assert!(error.contains(expected), "{error}");
        }
    }
}
