//! The guarantees of registers: validity, agreement and freshness.

use super::CheckResults;
use crate::{
    NodeId, Token,
    contract::register::{Event, Key, Request, Version},
    digest,
};
use alloc::{
    collections::{BTreeMap, BTreeSet},
    format,
};
use bytes::Bytes;

#[derive(Default)]
pub(super) struct History {
    registers: BTreeMap<Key, Register>,
    /// The newest chosen version when each read was requested.
    pending_reads: BTreeMap<(NodeId, Token), Version>,
}

/// Values are stored as digests.
#[derive(Default)]
struct Register {
    proposed_values: BTreeSet<(Version, u64)>,
    chosen_values: BTreeMap<Version, u64>,
}

impl History {
    fn register(&mut self, key: &Key) -> &mut Register {
        self.registers.entry(key.clone()).or_default()
    }

    pub(super) fn on_request(&mut self, node: NodeId, request: &Request) {
        match request {
            Request::Propose { instance, value, .. } => {
                let proposal = (instance.version, digest(value));
                self.register(&instance.key).proposed_values.insert(proposal);
            }
            Request::Read { token, key } => {
                let newest_version = self.register(key).chosen_values.keys().next_back().copied();
                self.pending_reads.insert((node, *token), newest_version.unwrap_or_default());
            }
            Request::Cancel { .. } | Request::Forget { .. } => {}
        }
    }

    pub(super) fn on_event(&mut self, node: NodeId, event: &Event, results: &mut CheckResults) {
        match event {
            Event::Chosen { instance, value, .. } => {
                self.on_chosen(node, &instance.key, instance.version, value, results)
            }
            Event::Newest { token, key, version, value } => {
                if let Some(chosen_version) = self.pending_reads.remove(&(node, *token)) {
                    results.check("contract_freshness", *version >= chosen_version, || {
                        format!("node {node} reads {version:?} of {key:?} after {chosen_version:?}")
                    });
                }
                if version.0 > 0 {
                    self.on_chosen(node, key, *version, value, results);
                }
            }
            _ => {}
        }
    }

    fn on_chosen(
        &mut self,
        node: NodeId,
        key: &Key,
        version: Version,
        value: &Bytes,
        results: &mut CheckResults,
    ) {
        let (register, value_digest) = (self.register(key), digest(value));
        let was_proposed = register.proposed_values.contains(&(version, value_digest));
        results.check("contract_validity", was_proposed, || {
            format!("node {node} learns a value that was not proposed for {version:?} of {key:?}")
        });
        let first_digest = *register.chosen_values.entry(version).or_insert(value_digest);
        results.check("contract_agreement", value_digest == first_digest, || {
            format!("node {node} learns a second value for {version:?} of {key:?}")
        });
    }
}
