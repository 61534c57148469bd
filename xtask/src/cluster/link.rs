//! Emulated links: translates `--link` and `--regions` into commands for each node.

use super::regions::{AWS5, Regions};
use crate::exit_status::refusal;
use consensus_core::{NodeId, fault::duration};
use net_quic::LinkControl;
use std::time::Duration;

/// Keys before `=`.
const LINK_KEYS: [&str; 8] =
    ["delay", "jitter", "loss", "dup", "reorder", "bandwidth", "uplink", "mtu"];
/// Loopback carries larger packets than a real network, which would multiply the throughput under loss.
pub(super) const DEFAULT_MTU_COMMAND: &str = "mtu 1500";
/// The [`slack`] of a link in round trips.
pub(super) const SLACK_ROUND_TRIPS: u32 = 10;

/// The links of every node, as commands that it applies when it starts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Links {
    commands: Vec<Vec<String>>,
    regions: Option<Regions>,
}

impl Links {
    /// Reads `--link` for a cluster of `node_count`.
    ///
    /// # Errors
    /// A refusal when it cannot be read, or names a planet with too few sites.
    pub(crate) fn new(spec: Option<&str>, node_count: u16) -> anyhow::Result<Self> {
        let mut commands_by_node = vec![Vec::new(); node_count.into()];
        let mut regions = None;
        let invalid_link_error = |reason: String| {
            let spec = spec.unwrap_or_default();
            refusal(format!("invalid --link '{spec}': {reason}"))
        };
        for part in spec.into_iter().flat_map(|spec| spec.split(',')) {
            let (key, value) =
                part.split_once('=').map_or((part, ""), |(k, v)| (k.trim(), v.trim()));
            if key == "planet" {
                if value != AWS5 {
                    return Err(invalid_link_error(format!(
                        "planet `{value}` is unknown; use aws5, or read other regions with \
                         --regions"
                    )));
                }
                add_delays(&mut commands_by_node, regions.insert(Regions::aws5()))
                    .map_err(|reason| invalid_link_error(format!("planet aws5 {reason}")))?;
            } else if LINK_KEYS.contains(&key) {
                if value.is_empty() {
                    return Err(invalid_link_error(format!("`{key}=` needs a value")));
                }
                for commands in &mut commands_by_node {
                    commands.push(format!("{key} {value}"));
                }
            } else {
                return Err(invalid_link_error(format!(
                    "`{part}` is not one of {}, planet=aws5",
                    LINK_KEYS.map(|key| format!("{key}=")).join(", ")
                )));
            }
        }
        add_default_mtu(&mut commands_by_node);
        // Validate durations and rates with the emulator's own parser.
        let validator = LinkControl::new(0);
        for command in commands_by_node.iter().flatten() {
            validator.command(command).map_err(|error| invalid_link_error(error.reason))?;
        }
        Ok(Self { commands: commands_by_node, regions })
    }

    /// Places node *i* in region *i*. Loss and jitter of `--link` apply in addition.
    ///
    /// # Errors
    /// A refusal if there are too few regions, or `--link` sets delays too.
    pub(crate) fn with_regions(mut self, regions: &Regions) -> anyhow::Result<Self> {
        let mut commands = self.commands.iter().flatten();
        if self.regions.is_some() || commands.any(|command| command.starts_with("delay ")) {
            return Err(refusal(
                "--regions sets the delays; remove delay= and planet= from --link",
            ));
        }
        add_delays(&mut self.commands, regions)
            .map_err(|error| refusal(format!("--regions {error}")))?;
        add_default_mtu(&mut self.commands);
        self.regions = Some(regions.clone());
        Ok(self)
    }

    /// The number of initial nodes.
    pub(crate) const fn node_count(&self) -> usize {
        self.commands.len()
    }

    /// The regions, if there are any. There may be more than nodes.
    pub(crate) const fn regions(&self) -> Option<&Regions> {
        self.regions.as_ref()
    }

    /// The names of the nodes' regions, starting with node 1. Empty without regions.
    pub(crate) fn region_names(&self) -> &[String] {
        let regions = self.regions.as_ref();
        regions.map_or(&[], |regions| &regions.names()[..self.node_count()])
    }

    /// The round-trip time, without jitter, between two locations: indices of nodes or regions.
    pub(crate) fn round_trip(&self, a: usize, b: usize) -> Duration {
        if a == b || a.max(b) >= self.node_count() {
            let regions = self.regions.as_ref();
            return regions.map_or(Duration::ZERO, |regions| regions.round_trip(a, b));
        }
        let peer = (b + 1).to_string();
        // The last command that covers the link decides. Both directions have the same delay.
        let one_way_delay = self.commands[a].iter().rev().find_map(|command| {
            match command.split_whitespace().collect::<Vec<_>>()[..] {
                ["delay", value] => Some(value),
                ["delay", selector, value] if selector == peer => Some(value),
                _ => None,
            }
        });
        let one_way_delay = one_way_delay.and_then(|value| duration(split_jitter(value).0).ok());
        2 * one_way_delay.unwrap_or_default()
    }

    /// The longest round-trip time between two nodes, with jitter.
    pub(crate) fn round_trip_max(&self) -> Duration {
        2 * self.delay_max()
    }

    /// The commands for a node when it starts; none for a node that joins later.
    pub(crate) fn commands_for(&self, node: NodeId) -> &[String] {
        let node_commands = self.commands.get(usize::from(node.0) - 1);
        node_commands.map_or(&[], Vec::as_slice)
    }

    /// Whether no link is emulated.
    pub(crate) fn is_unemulated(&self) -> bool {
        self.commands.iter().all(Vec::is_empty)
    }

    /// [`slack`] of the longest of these links.
    pub(crate) fn slack(&self) -> Duration {
        slack(self.round_trip_max())
    }

    /// The longest one-way delay on any link, with its jitter.
    fn delay_max(&self) -> Duration {
        let (mut delay_max, mut jitter_max) = (Duration::ZERO, Duration::ZERO);
        for command in self.commands.iter().flatten() {
            let value = command.split_whitespace().last().unwrap_or_default();
            let (delay, jitter) = match command.split(' ').next() {
                Some("delay") => split_jitter(value),
                Some("jitter") => ("", value),
                _ => continue,
            };
            delay_max = delay_max.max(duration(delay).unwrap_or_default());
            jitter_max = jitter_max.max(duration(jitter).unwrap_or_default());
        }
        delay_max + jitter_max
    }
}

/// The extra time to allow for an action of several round trips, such as an election.
pub(super) fn slack(round_trip: Duration) -> Duration {
    SLACK_ROUND_TRIPS * round_trip
}

/// Limits the packets of every node that has emulated links, unless `--link` sets an MTU.
fn add_default_mtu(commands_by_node: &mut [Vec<String>]) {
    for commands in commands_by_node.iter_mut().filter(|commands| !commands.is_empty()) {
        if !commands.iter().any(|command| command.starts_with("mtu ")) {
            commands.push(DEFAULT_MTU_COMMAND.to_owned());
        }
    }
}

/// Splits `20ms±2ms` into the delay and the jitter, which may be empty.
fn split_jitter(value: &str) -> (&str, &str) {
    let parts = value.split_once('±').or_else(|| value.split_once("+-"));
    parts.unwrap_or((value, ""))
}

/// Delays each direction between two nodes by half the round trip between their regions.
fn add_delays(commands_by_node: &mut [Vec<String>], regions: &Regions) -> Result<(), String> {
    let (node_count, region_names) = (commands_by_node.len(), regions.names());
    if node_count > region_names.len() {
        return Err(format!(
            "has {} sites ({}) and no place for {node_count} nodes",
            region_names.len(),
            region_names.join(", ")
        ));
    }
    for (node, commands) in commands_by_node.iter_mut().enumerate() {
        for peer in (0..node_count).filter(|peer| *peer != node) {
            let one_way_us = regions.round_trip(node, peer).as_micros() / 2;
            commands.push(format!("delay {} {one_way_us}us", peer + 1));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_specification_is_the_same_for_every_node() {
        let links = Links::new(Some("delay=20ms,jitter=2ms,loss=0.1%"), 3).expect("it is good");
        for node in 1..=3 {
            assert_eq!(
                links.commands_for(NodeId(node)),
                ["delay 20ms", "jitter 2ms", "loss 0.1%", "mtu 1500"]
            );
        }
        for spec in ["delay=20ms,jitter=2ms", "delay=20ms±2ms", "delay=20ms+-2ms"] {
            let links = Links::new(Some(spec), 3).expect(spec);
            assert_eq!(links.delay_max(), Duration::from_millis(22), "{spec}");
        }
        let jumbo_links = Links::new(Some("mtu=9000,bandwidth=1Gbit"), 3).expect("it is good");
        assert_eq!(jumbo_links.commands_for(NodeId(1)), ["mtu 9000", "bandwidth 1Gbit"]);
        assert!(Links::new(None, 3).expect("none is good").is_unemulated());
    }

    #[test]
    fn planet_gives_each_direction_half_the_round_trip() {
        let links = Links::new(Some("planet=aws5,loss=1%"), 3).expect("it is good");
        assert_eq!(
            links.commands_for(NodeId(1)),
            ["delay 2 68000us", "delay 3 88000us", "loss 1%", "mtu 1500"]
        );
        assert_eq!(links.commands_for(NodeId(3))[0], "delay 1 88000us");
        assert_eq!(links.delay_max(), Duration::from_millis(88));
    }

    #[test]
    fn unsupported_link_is_rejected_in_one_line() {
        for (spec, node_count, reason) in [
            ("planet=aws5", 6, "has 5 sites"),
            ("planet=mars", 3, "planet `mars`"),
            ("cut=2", 3, "`cut=2` is not one of"),
            ("delay", 3, "invalid --link 'delay'"),
            ("uplink=", 3, "`uplink=` needs a value"),
            ("delay=soon", 3, "soon"),
            ("bandwidth=100", 3, "such as 100Mbit"),
            ("uplink=10MB", 3, "such as 100Mbit"),
            ("loss=200%", 3, "200%"),
        ] {
            let error = Links::new(Some(spec), node_count).expect_err(spec);
            assert!(error.is::<crate::exit_status::Refusal>());
            assert!(error.to_string().contains(reason), "{error}");
            assert_eq!(error.to_string().lines().count(), 1);
        }
    }
}
