//! The algorithms that commands accept in `--algorithm LIST`, in the order of the registry.

use crate::{
    exit_status::refusal,
    variant::{self, Defaults, Options, Variant},
};
use bench::{
    algorithms::{Registry, Visitor},
    cost::{self, Cost},
    harness::Load,
};
use bytes::Bytes;
use consensus_core::{Contract, Members, NodeId, Wire as _, runtime::Runnable};

pub(crate) use consensus_node::names::{known, meant};

/// A registry's algorithms by name, without their types.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Catalogue {
    names: fn() -> Vec<&'static str>,
    contract: fn(&str) -> Contract,
    nodes_needed: fn(&str, &Options, u16) -> Result<usize, String>,
    format_record: fn(&str, Bytes) -> anyhow::Result<String>,
    cost: fn(&str, u16) -> Result<Option<Cost>, String>,
}

impl Catalogue {
    /// The catalogue of `R`.
    pub(crate) fn of<R: Registry>() -> Self {
        Self {
            names: R::names,
            contract: contract::<R>,
            nodes_needed: nodes_needed::<R>,
            format_record: format_record::<R>,
            cost: cost::named::<R>,
        }
    }

    /// Reads a list of names, or `all`.
    ///
    /// # Errors
    /// A refusal that names the unknown word, and lists the algorithms.
    pub(crate) fn parse_list(&self, list: &str) -> anyhow::Result<Vec<&'static str>> {
        parse_list(list, &(self.names)())
    }

    /// Parses a list of algorithms with options, or `all`.
    ///
    /// # Errors
    /// As [`variant::parse`].
    pub(crate) fn variants(&self, list: &str, defaults: Defaults) -> anyhow::Result<Vec<Variant>> {
        variant::parse(list, &(self.names)(), defaults)
    }

    /// Checks that an algorithm accepts these options in a cluster of `node_count` nodes.
    ///
    /// # Errors
    /// A refusal with the algorithm's reason, such as quorums that do not intersect.
    pub(crate) fn validate(
        &self,
        name: &str,
        options: &Options,
        node_count: u16,
    ) -> anyhow::Result<()> {
        match (self.nodes_needed)(name, options, node_count) {
            Err(error) if !options.is_empty() => {
                let variant = variant::canonical_name(name, options);
                Err(refusal(format!("{variant} on {node_count} nodes: {error}")))
            }
            _ => Ok(()),
        }
    }

    /// An algorithm's contract; arbitrary for a baseline.
    pub(crate) fn contract(&self, name: &str) -> Contract {
        (self.contract)(name)
    }

    /// How many of `member_count` nodes an algorithm needs; all of them if the options are invalid for
    /// that size. Arbitrary for a baseline.
    pub(crate) fn nodes_needed(&self, name: &str, options: &Options, member_count: u16) -> usize {
        (self.nodes_needed)(name, options, member_count).unwrap_or(member_count.into())
    }

    /// A record of an algorithm's log, as readable text.
    ///
    /// # Errors
    /// If the bytes are not a record of that algorithm.
    pub(crate) fn format_record(&self, name: &str, bytes: Bytes) -> anyhow::Result<String> {
        (self.format_record)(name, bytes)
    }

    /// The cost of a commit; none for a baseline.
    ///
    /// # Errors
    /// When it cannot be counted.
    pub(crate) fn cost(&self, name: &str, node_count: u16) -> Result<Option<Cost>, String> {
        (self.cost)(name, node_count)
    }
}

fn contract<R: Registry>(name: &str) -> Contract {
    struct Query(Contract);
    impl Visitor for Query {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            self.0 = A::CONTRACT;
        }
    }
    let mut query = Query(Contract::Register);
    R::named(name, &mut query);
    query.0
}

fn nodes_needed<R: Registry>(
    name: &str,
    options: &Options,
    member_count: u16,
) -> Result<usize, String> {
    struct Query<'a>(&'a Options, Members, Result<usize, String>);
    impl Visitor for Query<'_> {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            let mut options = A::Options::default();
            self.2 = variant::apply::<A>(self.0, &mut options)
                .and_then(|()| A::config(&options, &self.1, NodeId(1)))
                .map(|_| A::needed(&options, &self.1));
        }
    }
    let members =
        Members::new((1..=member_count).map(NodeId)).map_err(|error| error.to_string())?;
    let mut query = Query(options, members, Ok(0));
    R::named(name, &mut query);
    query.2
}

fn format_record<R: Registry>(name: &str, bytes: Bytes) -> anyhow::Result<String> {
    struct RecordFormatter(Bytes, anyhow::Result<String>);
    impl Visitor for RecordFormatter {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            let record = A::Record::decode(self.0.clone());
            self.1 = record.map(|record| format!("{record:?}")).map_err(Into::into);
        }
    }
    let mut formatter = RecordFormatter(bytes, Ok(String::new()));
    R::named(name, &mut formatter);
    formatter.1
}

/// Reads a list of some of `names`, or `all`.
///
/// # Errors
/// A refusal that names the unknown word, and lists the algorithms.
pub(crate) fn parse_list(list: &str, names: &[&'static str]) -> anyhow::Result<Vec<&'static str>> {
    if list.trim().eq_ignore_ascii_case("all") {
        return Ok(names.to_vec());
    }
    let mut chosen_algorithms = Vec::new();
    for word in list.split(',').map(str::trim) {
        match known(word, names) {
            Some(name) if chosen_algorithms.contains(&name) => {
                return Err(refusal(format!(
                    "invalid --algorithm '{list}': {name} is listed twice"
                )));
            }
            Some(name) => chosen_algorithms.push(name),
            None => {
                return Err(refusal(format!(
                    "invalid --algorithm '{list}': `{word}` is not one of {}, all{}",
                    names.join(", "),
                    meant(word, names.iter().copied())
                )));
            }
        }
    }
    Ok(chosen_algorithms)
}

/// The `chosen_algorithms` for which `is_supported` holds. `rule` states that condition for the error
/// message. If `list` was `all`, the others are skipped.
///
/// # Errors
/// A refusal when an algorithm that was named does not fit.
pub(crate) fn filter_supported(
    rule: &str,
    (list, chosen_algorithms): (&str, &[&'static str]),
    is_supported: impl Fn(&str) -> bool,
) -> anyhow::Result<Vec<&'static str>> {
    let (supported, unsupported): (Vec<_>, Vec<_>) =
        chosen_algorithms.iter().copied().partition(|name| is_supported(name));
    let is_all = list.trim().eq_ignore_ascii_case("all");
    if supported.is_empty() || !(unsupported.is_empty() || is_all) {
        let unsupported_names = unsupported.join(", ");
        return Err(refusal(format!("{rule}; leave {unsupported_names} out")));
    }
    Ok(supported)
}

/// The algorithms of some variants, each once.
pub(crate) fn distinct_algorithms(variants: &[Variant]) -> Vec<&'static str> {
    let mut names = Vec::new();
    for variant in variants {
        if !names.contains(&variant.algorithm) {
            names.push(variant.algorithm);
        }
    }
    names
}

/// As [`filter_supported`], for `--groups`.
pub(crate) fn filter_supporting_groups(
    group_count: u32,
    chosen_algorithms: (&str, &[&'static str]),
    contract: impl Fn(&str) -> Contract,
) -> anyhow::Result<Vec<&'static str>> {
    let rule =
        format!("--groups {group_count} is for replicated logs, such as raft and multipaxos");
    filter_supported(&rule, chosen_algorithms, |name| contract(name) == Contract::ReplicatedLog)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 2] = ["paxos", "raft"];

    #[test]
    fn all_selects_every_algorithm_and_a_name_selects_one() {
        assert_eq!(parse_list("all", &NAMES).expect("it is good"), NAMES);
        assert_eq!(parse_list("raft", &NAMES).expect("it is good"), ["raft"]);
    }

    #[test]
    fn common_spellings_of_names_are_accepted() {
        let names = ["paxos", "multipaxos", "raft", "twophase", "threephase"];
        for (word, name) in [
            ("Raft", "raft"),
            ("multi-paxos", "multipaxos"),
            ("Multi Paxos", "multipaxos"),
            ("2pc", "twophase"),
            ("two-phase commit", "twophase"),
            ("3PC", "threephase"),
            ("ALL", "paxos"),
        ] {
            assert_eq!(parse_list(word, &names).expect(word)[0], name);
        }
        let error = parse_list("rfat", &names).expect_err("no such name").to_string();
        assert!(error.ends_with("did you mean raft?"), "{error}");
        let error = parse_list("zab", &names).expect_err("no such name").to_string();
        assert!(!error.contains("did you mean"), "{error}");
    }

    #[test]
    fn unknown_algorithm_error_lists_the_known_ones() {
        for list in ["viewstamped", "", "paxos,,"] {
            let error = parse_list(list, &NAMES).expect_err(list).to_string();
            assert!(error.contains("paxos, raft"), "{error}");
        }
        assert!(parse_list("raft,raft", &NAMES).is_err());
    }
}
