//! Explains the terms of a report below its first table.

use crate::report::{
    group::RunGroup,
    model::{Durability, Loop},
};
use maud::{Markup, html};

/// A term, whether a group uses it, and its meaning.
type Term = (&'static str, fn(&RunGroup<'_>) -> bool, &'static str);

const TERMS: [Term; 20] = [
    (
        "fsync",
        |group| group.first().durability == Durability::Fsync,
        "“3 × fsync” is three nodes that sync every write to disk before they acknowledge it.",
    ),
    (
        "memory",
        |group| group.first().durability == Durability::Memory && !group.first().is_baseline(),
        "“3 × memory” is three nodes that write nothing to disk.",
    ),
    (
        "closed",
        |group| group.first().mode == Loop::Closed,
        "Closed loop: each client sends its next operation when the last one has ended. Ranked by operations/s, or with clients at several sites by the mean latency of the sites.",
    ),
    (
        "open",
        |group| group.first().mode == Loop::Open,
        "Open loop: operations start at a given rate, however slow the responses are. Ranked by p99, or by operations not completed if these exceed 2 %.",
    ),
    ("operations/s", |_| true, "Goodput: only operations that completed count."),
    (
        "p50, p99",
        |_| true,
        "Half and 99 % of the operations took no longer, counted from their intended start.",
    ),
    (
        "rank",
        |_| true,
        "Algorithms share a rank if the runs do not resolve their order. Baselines and invalid runs have none.",
    ),
    (
        "failed, aborted, timed out",
        |_| true,
        "Operations that were rejected, were rolled back, or got no response in time.",
    ),
    (
        "zipf",
        |group| group.first().zipf > 0.0,
        "The skew of the choice of keys: 0 is uniform, and 0.99 makes a few keys hot.",
    ),
    (
        "delay",
        |group| group.first().link.as_ref().is_some_and(|link| link.contains("delay=")),
        "The emulated one-way delay between two nodes.",
    ),
    (
        "outage",
        |group| !group.first().faults.is_empty(),
        "How long the clients were not served after a fault.",
    ),
    (
        "proposers",
        |group| group.first().swept.contains(&crate::report::model::Setting::Proposers),
        "The number of nodes that have clients. In Paxos each of them proposes by itself.",
    ),
    (
        "conflicts",
        |group| group.first().load.conflicts.is_some(),
        "The share of operations on one shared key. The others use keys of their own client.",
    ),
    (
        "retries/op",
        |group| group.is_contended(),
        "Lost ballots and aborted attempts per completed operation.",
    ),
    (
        "longest stall",
        |group| group.is_contended(),
        "The longest time in which no operation completed.",
    ),
    (
        "fairness",
        |group| group.is_contended(),
        "Jain's index: 1 if all clients completed equally many operations, 1/n if one of n completed all.",
    ),
    (
        "livelock",
        |group| group.livelock_count() > 0,
        "The nodes kept retrying while almost no operation completed.",
    ),
    (
        "echo",
        |group| group.first().algorithm == "echo",
        "A baseline that only returns the request: the limit of the network and the clients.",
    ),
    (
        "unreplicated",
        |group| group.first().algorithm == "unreplicated",
        "A baseline: one node with a store in memory.",
    ),
    (
        "unreplicated-sync",
        |group| group.first().algorithm == "unreplicated-sync",
        "A baseline: one node that syncs every write to disk.",
    ),
];

/// The terms that a page has explained so far.
#[derive(Default)]
pub(super) struct ExplainedTerms(Vec<&'static str>);

impl ExplainedTerms {
    /// Explains the terms of these groups that are new to the page.
    pub(super) fn explain(&mut self, groups: &[RunGroup<'_>]) -> Markup {
        let is_new =
            |(term, is_used, _): &&Term| !self.0.contains(term) && groups.iter().any(is_used);
        let new_terms: Vec<_> = TERMS.iter().filter(is_new).collect();
        self.0.extend(new_terms.iter().map(|term| term.0));
        html! { @if !new_terms.is_empty() {
            dl.terms { @for (term, _, meaning) in new_terms { div { dt { (term) } " " dd { (meaning) } } } }
        } }
    }
}
