//! The options of each protocol, by the names that `--algorithm` accepts.
//!
//! A setter assigns every field that its value determines, including those that stay at their
//! default: in the simulator it overrides options that were drawn at random.

use super::{Options, sets_quorums};
use crate::{algorithms::meant, flags::value};
use consensus_core::{Algorithm, NodeId, service::locks::LockPolicy};
use multipaxos::MultiPaxos;
use paxos::{Backoff, Ballots, GiveUp, Paxos};
use raft::Raft;
use std::{any::Any, time::Duration};
use threephase::ThreePhase;
use twophase::TwoPhase;

/// One option of a protocol whose options have the type `O`.
struct Known<O> {
    name: &'static str,
    /// The choices, separated by `|`, with the default first; or one of the placeholders below.
    values: &'static str,
    /// Returns none if the value is not acceptable.
    set: fn(&mut O, &str) -> Option<()>,
}

const NUMBER: &str = "N";
const BYTES: &str = "BYTES";
const TIME: &str = "TIME";

/// The longest wait of `backoff=uniform`, as in the simulated duels of `cargo bench`.
const UNIFORM_BACKOFF_MAX: Duration = Duration::from_millis(16);
/// Raft's lease as a share of the election timeout. The rest is the margin for clock drift.
const LEASE_PERCENT: u8 = 80;
/// Multi-Paxos's lease in heartbeat intervals, so that it outlasts a few late renewals.
const LEASE_HEARTBEATS: u32 = 6;

/// Defines a table. In each entry, `$options` and `$value` are the arguments of the setter.
macro_rules! table {
    ($options:ident, $value:ident; $($name:literal, $values:expr => $set:expr;)+) => {
        &[$(Known {
            name: $name,
            values: $values,
            set: |$options, $value| {
                $set;
                Some(())
            },
        }),+]
    };
}

const PAXOS: &[Known<paxos::Options>] = table! { o, v;
    "backoff", "exponential|uniform|none" => o.backoff = match v {
        "none" => Backoff::None,
        "uniform" => Backoff::Uniform { low: Duration::ZERO, high: UNIFORM_BACKOFF_MAX },
        _ => paxos::Options::default().backoff,
    };
    "backoff_base", TIME => match &mut o.backoff {
        Backoff::Exponential { base, .. } => *base = time(v)?,
        _ => return None,
    };
    "backoff_max", TIME => match &mut o.backoff {
        Backoff::Uniform { high: max, .. } | Backoff::Exponential { cap: max, .. } => *max = time(v)?,
        Backoff::None => return None,
    };
    "ballots", "outrank|increment" => o.ballots = match v {
        "increment" => Ballots::Increment,
        _ => Ballots::Outrank,
    };
    "give_up", "quorum_lost|first_reject" => o.give_up = match v {
        "first_reject" => GiveUp::FirstReject,
        _ => GiveUp::QuorumLost,
    };
    "thrifty", "off|on" => o.thrifty = v == "on";
    "phase1", NUMBER => o.set("phase1", v).ok()?;
    "phase2", NUMBER => o.set("phase2", v).ok()?;
    "resend", TIME => o.resend = time(v)?;
    "repair", TIME => o.repair = time(v)?;
};

const MULTIPAXOS: &[Known<multipaxos::Options>] = table! { o, v;
    "reads", "leader|lease" => o.lease = (v == "lease").then(|| o.heartbeat * LEASE_HEARTBEATS);
    "phase1", NUMBER => o.set("phase1", v).ok()?;
    "phase2", NUMBER => o.set("phase2", v).ok()?;
    "parallel_write", "on|off" => o.set("parallel_write", v).ok()?;
    "alpha", NUMBER => o.set("alpha", v).ok()?;
    "append_bytes_max", BYTES => o.append_bytes_max = bytes(v)?;
    "inflight_accepts_max", NUMBER => o.set("inflight_accepts_max", v).ok()?;
    "keep_bytes", BYTES => o.keep_bytes = bytes(v)?;
};

const RAFT: &[Known<raft::Options>] = table! { o, v;
    "reads", "leader|lease|follower" => {
        o.reads_anywhere = v == "follower";
        o.lease_percent = (v == "lease").then_some(LEASE_PERCENT);
    };
    "pre_vote", "on|off" => o.set("pre_vote", v).ok()?;
    "check_quorum", "on|off" => o.set("check_quorum", v).ok()?;
    "lease_percent", NUMBER => o.lease_percent = Some(v.parse().ok()?);
    "parallel_write", "on|off" => o.set("parallel_write", v).ok()?;
    "append_bytes_max", BYTES => o.append_bytes_max = bytes(v)?;
    "inflight_appends_max", NUMBER => o.set("inflight_appends_max", v).ok()?;
    "keep_bytes", BYTES => o.keep_bytes = bytes(v)?;
};

const TWOPHASE: &[Known<twophase::Options>] = table! { o, v;
    "locks", LOCKS => o.service.policy = lock_policy(v);
    "coordinator", COORDINATORS => o.coordinator = coordinator(v);
    "presumption", "abort|commit|nothing" => o.set("presumption", v).ok()?;
    "one_phase", "on|off" => o.one_phase = v == "on";
    "read_only", "on|off" => o.read_only = v == "on";
};

const THREEPHASE: &[Known<threephase::Options>] = table! { o, v;
    "mode", "classic|quorum" => o.set("mode", v).ok()?;
    "locks", LOCKS => o.service.policy = lock_policy(v);
    "coordinator", COORDINATORS => o.coordinator = coordinator(v);
    "eager", "off|on" => o.eager = v == "on";
    "bound", TIME => o.bound = time(v)?;
    "votes", TIME => o.votes = time(v)?;
};

const LOCKS: &str = "no_wait|wait_die|wound_wait";
const COORDINATORS: &str = "first|any";

fn lock_policy(value: &str) -> LockPolicy {
    match value {
        "wait_die" => LockPolicy::WaitDie,
        "wound_wait" => LockPolicy::WoundWait,
        _ => LockPolicy::NoWait,
    }
}

fn coordinator(value: &str) -> Option<NodeId> {
    (value == "first").then_some(NodeId(1))
}

fn time(text: &str) -> Option<Duration> {
    value::span(text).ok()
}

fn bytes(text: &str) -> Option<usize> {
    value::size(0..=u64::MAX)(text).ok()
}

/// Sets `options` in `to`, the options of any protocol. `algorithm` is its name for messages.
pub(crate) fn apply(algorithm: &str, options: &Options, to: &mut dyn Any) -> Result<(), String> {
    let resets_quorums = sets_quorums(options);
    if let Some(to) = to.downcast_mut::<paxos::Options>() {
        if resets_quorums {
            (to.phase1, to.phase2) = (None, None);
        }
        if options.keys().any(|name| name.starts_with("backoff_")) {
            // These refine the default policy unless `backoff` names another, never a drawn one.
            to.backoff = paxos::Options::default().backoff;
        }
        set_all(algorithm, PAXOS, options, to)
    } else if let Some(to) = to.downcast_mut::<multipaxos::Options>() {
        if resets_quorums {
            (to.phase1, to.phase2, to.learners) = (None, None, 0);
        }
        set_all(algorithm, MULTIPAXOS, options, to)
    } else if let Some(to) = to.downcast_mut::<raft::Options>() {
        if options.get("check_quorum").is_some_and(|on| on == "off") {
            // A lease requires the quorum check, and the simulator may have drawn one.
            to.lease_percent = None;
        }
        set_all(algorithm, RAFT, options, to)
    } else if let Some(to) = to.downcast_mut() {
        set_all(algorithm, TWOPHASE, options, to)
    } else if let Some(to) = to.downcast_mut() {
        set_all(algorithm, THREEPHASE, options, to)
    } else if options.is_empty() {
        Ok(())
    } else {
        Err(format!("{algorithm} has no options"))
    }
}

/// Applies options in the order of the table, in which a later entry may refine an earlier one.
fn set_all<O>(name: &str, table: &[Known<O>], options: &Options, to: &mut O) -> Result<(), String> {
    let names = || table.iter().map(|known| known.name);
    if let Some(unknown) = options.keys().find(|given| names().all(|n| n != *given)) {
        let known = table.iter().map(|k| format!("{}={}", k.name, k.values));
        return Err(format!(
            "{name} has no option `{unknown}`; its options are {}{}",
            known.collect::<Vec<_>>().join(", "),
            meant(unknown, names())
        ));
    }
    for known in table {
        let Some(value) = options.get(known.name) else {
            continue;
        };
        let (is_listed, expected) = match known.values {
            NUMBER => (true, "a number"),
            BYTES => (true, "a size such as 64KiB"),
            TIME if known.name == "backoff_base" => {
                (true, "a time, and requires backoff=exponential")
            }
            TIME if known.name == "backoff_max" => (true, "a time, and requires a back-off"),
            TIME => (true, "a time such as 20ms"),
            choices => (choices.split('|').any(|choice| choice == value), choices),
        };
        if !is_listed || (known.set)(to, value).is_none() {
            let option = known.name;
            return Err(format!(
                "{name}'s {option} is {expected}, but got `{value}`"
            ));
        }
    }
    Ok(())
}

/// The default options of an algorithm of this repository.
fn defaults(algorithm: &str) -> Box<dyn Any> {
    match algorithm {
        Paxos::NAME => Box::new(paxos::Options::default()),
        MultiPaxos::NAME => Box::new(multipaxos::Options::default()),
        Raft::NAME => Box::new(raft::Options::default()),
        TwoPhase::NAME => Box::new(twophase::Options::default()),
        ThreePhase::NAME => Box::new(threephase::Options::default()),
        _ => Box::new(()),
    }
}

/// Checks that an algorithm has these options and values.
pub(super) fn check(algorithm: &str, options: &Options) -> Result<(), String> {
    apply(algorithm, options, &mut *defaults(algorithm))
}

/// Whether a value is the default choice of an option.
pub(super) fn is_default(algorithm: &str, option: &str, value: &str) -> bool {
    fn choices<O>(table: &[Known<O>], option: &str) -> Option<&'static str> {
        let known = table.iter().find(|known| known.name == option)?;
        Some(known.values)
    }
    let choices = match algorithm {
        Paxos::NAME => choices(PAXOS, option),
        MultiPaxos::NAME => choices(MULTIPAXOS, option),
        Raft::NAME => choices(RAFT, option),
        TwoPhase::NAME => choices(TWOPHASE, option),
        ThreePhase::NAME => choices(THREEPHASE, option),
        _ => None,
    };
    let first = choices.and_then(|choices| choices.split_once('|'));
    first.is_some_and(|(default, _)| default == value)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fmt::Debug;

    #[test]
    fn the_first_choice_is_the_default_and_every_other_changes_something() {
        fn check<O: Default + Debug>(table: &[Known<O>]) {
            for known in table.iter().filter(|known| known.values.contains('|')) {
                let mut results = vec![format!("{:?}", O::default())];
                for (index, choice) in known.values.split('|').enumerate() {
                    let mut options = O::default();
                    (known.set)(&mut options, choice).expect(choice);
                    let result = format!("{options:?}");
                    assert_eq!(
                        results.contains(&result),
                        index == 0,
                        "{}={choice}",
                        known.name
                    );
                    results.push(result);
                }
            }
        }
        check(PAXOS);
        check(MULTIPAXOS);
        check(RAFT);
        check(TWOPHASE);
        check(THREEPHASE);
    }
}
