//! Checks the safety guarantees of the [contracts](crate::contract) for any algorithm, from the
//! requests and events between the services and the protocol.
//!
//! A violation is reported at the end of a run, so that an algorithm's own invariants, which name
//! the cause more precisely, come first.

mod commit;
mod log;
mod register;
#[cfg(test)]
mod tests;

use crate::{
    Algorithm, NodeId, Violation,
    service::{ContractTypes, Service as _},
};
use alloc::{string::String, vec::Vec};

/// The observer of one group.
#[derive(Default)]
pub(crate) struct GuaranteeChecker {
    log: log::History,
    register: register::History,
    commit: commit::History,
    results: CheckResults,
}

#[derive(Default)]
struct CheckResults {
    /// How often each property was checked.
    check_counts: Vec<(&'static str, u64)>,
    first_violation: Option<Violation>,
}

impl CheckResults {
    fn check(&mut self, property: &'static str, holds: bool, detail: impl FnOnce() -> String) {
        match self.check_counts.iter_mut().find(|(name, _)| *name == property) {
            Some((_, count)) => *count += 1,
            None => self.check_counts.push((property, 1)),
        }
        if !holds && self.first_violation.is_none() {
            self.first_violation = Some(Violation { property, detail: detail() });
        }
    }
}

impl GuaranteeChecker {
    pub(crate) fn on_request<A: Algorithm>(&mut self, node: NodeId, request: &A::Request) {
        match A::Service::contract_types() {
            Some(ContractTypes::Log(as_contract_request, _)) => {
                self.log.on_request(node, as_contract_request(request))
            }
            Some(ContractTypes::Register(as_contract_request, _)) => {
                self.register.on_request(node, as_contract_request(request))
            }
            Some(ContractTypes::Commit(as_contract_request, _)) => {
                self.commit.on_request(node, as_contract_request(request))
            }
            None => {}
        }
    }

    pub(crate) fn on_event<A: Algorithm>(&mut self, node: NodeId, event: &A::Event) {
        let results = &mut self.results;
        match A::Service::contract_types() {
            Some(ContractTypes::Log(_, as_contract_event)) => {
                self.log.on_event(node, as_contract_event(event), results)
            }
            Some(ContractTypes::Register(_, as_contract_event)) => {
                self.register.on_event(node, as_contract_event(event), results)
            }
            Some(ContractTypes::Commit(_, as_contract_event)) => {
                self.commit.on_event(node, as_contract_event(event), results)
            }
            None => {}
        }
    }

    /// The group was restored from a backup, and reuses the log indexes after it.
    pub(crate) fn on_restore(&mut self) {
        self.log = log::History::default();
    }

    /// How often each guarantee was checked, or the first violation.
    pub(crate) fn verdict(&self) -> Result<&[(&'static str, u64)], Violation> {
        match &self.results.first_violation {
            Some(violation) => Err(violation.clone()),
            None => Ok(&self.results.check_counts),
        }
    }
}
