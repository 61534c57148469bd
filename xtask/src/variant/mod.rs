//! Variants: an algorithm with protocol options, such as `raft:reads=lease+pre_vote=off`.

mod clients;
mod named_options;

pub(crate) use clients::{backs_off, node_options};
pub(crate) use consensus_node::node::uses_lease;
pub(crate) use named_options::apply;

use crate::{algorithms, exit_status::refusal};
use std::{collections::BTreeMap, fmt};

/// Option names and their values.
pub(crate) type Options = BTreeMap<String, String>;

/// An algorithm with options. Each variant is a row of its own in the results.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Variant {
    /// The algorithm's name in the registry.
    pub(crate) algorithm: &'static str,
    /// Valid options of that algorithm.
    pub(crate) options: Options,
}

impl From<&'static str> for Variant {
    fn from(algorithm: &'static str) -> Self {
        let options = Options::new();
        Self { algorithm, options }
    }
}

impl fmt::Display for Variant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&canonical_name(self.algorithm, &self.options))
    }
}

/// The text that selects an algorithm with these options.
pub(crate) fn canonical_name(algorithm: &str, options: &Options) -> String {
    let mut text = algorithm.to_owned();
    for (index, (option, value)) in options.iter().enumerate() {
        let separator = if index == 0 { ':' } else { '+' };
        text.push_str(&format!("{separator}{option}={value}"));
    }
    text
}

/// How [`parse`] treats an option that is given its default value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Defaults {
    /// The option is dropped: real nodes use the default anyway.
    Drop,
    /// The option is kept: the simulator would otherwise draw a value at random.
    Keep,
}

/// Parses `--algorithm`: `all`, or a list of some of `algorithm_names`, each with optional options.
///
/// # Errors
/// A refusal that names the unknown algorithm, option or value, and lists the known ones.
pub(crate) fn parse(
    list: &str,
    algorithm_names: &[&'static str],
    defaults: Defaults,
) -> anyhow::Result<Vec<Variant>> {
    if !list.contains([':', '=']) {
        let chosen_names = algorithms::parse_list(list, algorithm_names)?;
        return Ok(chosen_names.into_iter().map(Variant::from).collect());
    }
    let invalid_list_error =
        |reason: String| refusal(format!("invalid --algorithm '{list}': {reason}"));
    let mut variants = Vec::new();
    for word in list.split(',').map(str::trim) {
        let variant = parse_variant(word, algorithm_names, defaults).map_err(invalid_list_error)?;
        if variants.contains(&variant) {
            return Err(invalid_list_error(format!("`{word}` selects {variant} a second time")));
        }
        variants.push(variant);
    }
    Ok(variants)
}

fn parse_variant(
    spec: &str,
    algorithm_names: &[&'static str],
    defaults: Defaults,
) -> Result<Variant, String> {
    let (name, option_list) = spec.split_once(':').unwrap_or((spec, ""));
    if name.contains('=') {
        return Err(format!(
            "`{spec}` names no algorithm; write options as in raft:reads=lease+pre_vote=off"
        ));
    }
    let Some(algorithm) = algorithms::known(name.trim(), algorithm_names) else {
        let suggestion = algorithms::meant(name, algorithm_names.iter().copied());
        return Err(format!("`{name}` is not one of {}{suggestion}", algorithm_names.join(", ")));
    };
    let mut options = Options::new();
    for pair in option_list.split_terminator('+') {
        // `thrifty` means `thrifty=on`, and `wait-die` means `wait_die`.
        let (option, value) = pair.split_once('=').unwrap_or((pair, "on"));
        let [option, value] = [option, value].map(|s| s.trim().to_lowercase().replace('-', "_"));
        if options.insert(option.clone(), value).is_some() {
            return Err(format!("`{spec}` sets {option} twice"));
        }
    }
    let client_options = clients::split_off(algorithm, &mut options, defaults)?;
    named_options::check(algorithm, &options)?;
    if defaults == Defaults::Drop {
        options.retain(|option, value| !named_options::is_default(algorithm, option, value));
    }
    options.extend(client_options);
    Ok(Variant { algorithm, options })
}

/// Whether the options set quorum sizes, which fit only some cluster sizes.
pub(crate) fn sets_quorums(options: &Options) -> bool {
    options.contains_key("phase1") || options.contains_key("phase2")
}

#[cfg(test)]
mod tests {
    use super::*;
    use bench::algorithms::NAMES;
    use consensus_core::{runtime::Runnable, service::locks::LockPolicy};

    fn canonical_names(list: &str, defaults: Defaults) -> Result<Vec<String>, String> {
        let variants = parse(list, NAMES, defaults).map_err(|error| error.to_string())?;
        Ok(variants.iter().map(Variant::to_string).collect())
    }

    fn applied_options<A: Runnable>(spec: &str) -> A::Options {
        let variants = parse(spec, NAMES, Defaults::Keep).expect(spec);
        let mut options = A::Options::default();
        apply::<A>(&variants[0].options, &mut options).expect(spec);
        options
    }

    #[test]
    fn variants_get_one_canonical_name() {
        let list = "raft, Raft:Reads=Lease+pre-vote=off,3pc:mode=quorum+eager,2pc:locks=no-wait";
        let expected = [
            "raft",
            "raft:pre_vote=off+reads=lease",
            "threephase:eager=on+mode=quorum",
            "twophase",
        ];
        assert_eq!(canonical_names(list, Defaults::Drop).expect("it is valid"), expected);
        let names_with_defaults = canonical_names("raft,raft:reads=leader", Defaults::Keep);
        assert_eq!(names_with_defaults.expect("it is valid")[1], "raft:reads=leader");
    }

    #[test]
    fn options_reach_the_protocols() {
        assert!(applied_options::<raft::Raft>("raft:reads=follower").reads_anywhere);
        assert!(applied_options::<raft::Raft>("raft:reads=lease").lease_percent.is_some());
        let multipaxos_options =
            applied_options::<multipaxos::MultiPaxos>("multipaxos:reads=lease+phase2=2");
        assert!(multipaxos_options.lease.is_some() && multipaxos_options.phase2 == Some(2));
        let paxos_options =
            applied_options::<paxos::Paxos>("paxos:backoff=uniform+backoff_max=40ms");
        assert_eq!(paxos_options.backoff.wait(1).end().as_millis(), 40);
        let twophase_options =
            applied_options::<twophase::TwoPhase>("2pc:locks=wait_die+coordinator=any");
        assert_eq!(
            (twophase_options.service.policy, twophase_options.coordinator),
            (LockPolicy::WaitDie, None)
        );
        let threephase_options = applied_options::<threephase::ThreePhase>("3pc:mode=quorum");
        assert_eq!(threephase_options.mode, threephase::Mode::Quorum);
    }

    #[test]
    fn a_mistake_is_named_together_with_the_alternatives() {
        for (list, expected_error) in [
            ("raft:raeds=lease", "reads=leader|lease|follower, pre_vote="),
            ("raft:raeds=lease", "did you mean reads?"),
            ("multipaxos:reads=follower", "reads is leader|lease,"),
            ("2pc:backoff=fast", "backoff is exponential|none"),
            ("paxos:phase1=many", "phase1 is a number"),
            ("paxos:backoff=none+backoff_max=1s", "backoff_max"),
            ("raft:reads=lease,pre_vote=off", "reads=lease+pre_vote=off"),
            ("raft:reads=lease+reads=follower", "sets reads twice"),
            ("raft,raft:reads=leader", "selects raft a second time"),
            ("rfat:reads=lease", "did you mean raft?"),
        ] {
            let error = canonical_names(list, Defaults::Drop).expect_err(list);
            assert!(error.contains(expected_error), "{error}");
        }
    }
}
