//! The configuration files of a simulated cluster, which the production rejoin and reload read.

use super::cluster::{Cluster, Signal};
use consensus_core::NodeId;
use net_quic::node::Joins;
use std::{fmt::Write as _, fs, path::PathBuf};

/// Settings that take effect at a reload, with the values to try.
const RELOADABLE_SETTINGS: [(&str, &[&str]); 5] = [
    ("calls_open", &["4", "64"]),
    ("commit_delay", &["\"1ms\"", "\"20ms\""]),
    ("checksum_interval", &["\"300ms\"", "\"2s\""]),
    ("log_memory", &["\"1MiB\""]),
    ("snapshot_bytes", &["512", "16384"]),
];

/// An operator's changes to a node's file. The next change reverts them.
#[derive(Clone, Copy, Default)]
pub(super) struct ConfigEdit<'a> {
    pub(super) preferred_leader: Option<NodeId>,
    /// The name of another certificate and key, without the extension.
    pub(super) identity: Option<&'a str>,
}

impl Cluster {
    pub(super) fn config_file(&self, node: NodeId) -> PathBuf {
        self.path.join(format!("node-{node}.toml"))
    }

    /// Writes the file of `node` with the current addresses.
    pub(super) fn write_config(&self, node: NodeId) {
        self.write_edited_config(node, ConfigEdit::default(), "");
    }

    /// Edits the file of `node`, changes some other settings too, and has the node reload it.
    pub(super) fn reconfigure(&self, node: NodeId, edit: ConfigEdit<'_>) {
        let mut extra_settings = String::new();
        for (key, values) in RELOADABLE_SETTINGS {
            if self.one_in(3) {
                let _ = writeln!(extra_settings, "{key} = {}", self.pick(values));
            }
        }
        self.write_edited_config(node, edit, &extra_settings);
        self.signal(node, Signal::Reload);
    }

    fn write_edited_config(&self, node: NodeId, edit: ConfigEdit<'_>, extra_settings: &str) {
        let (config, file_stem) = (self.config(node), format!("node-{node}"));
        let joins = match config.joins {
            Joins::Founds => "\"founds\"".to_owned(),
            Joins::Again(index) => format!("{{ again = {index} }}"),
            _ => "\"new\"".to_owned(),
        };
        let preferred_leaders = Vec::from_iter(edit.preferred_leader.map(|leader| leader.0));
        let identity_stem = edit.identity.unwrap_or(&file_stem);
        let mut text = format!(
            "{extra_settings}algorithm = \"{}\"\ngroups = {}\nnode = {node}\nlisten = \"{}\"\n\
             data = \"data-{node}\"\njoins = {joins}\npreferred_leaders = {preferred_leaders:?}\n\
             [identity]\ncertificate = \"{identity_stem}.pem\"\nkey = \"{identity_stem}.key\"\n\
             authority = \"ca.pem\"\n",
            self.launcher.name(),
            self.groups().len(),
            config.address
        );
        let addresses = self.addresses();
        for peer in &self.initial_members {
            // A removed initial member stays in the file.
            let address = addresses.get(peer).copied().unwrap_or(self.world.address(*peer));
            let _ = write!(text, "[[peer]]\nnode = {peer}\naddress = \"{address}\"\n");
        }
        fs::write(self.config_file(node), text).expect("the run's directory is writable");
    }
}
