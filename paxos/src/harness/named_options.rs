//! The options that can be set [by name](consensus_core::options).

use crate::{Backoff, Ballots, GiveUp, Options, flow::backoff::Policy};
use alloc::{vec, vec::Vec};
use consensus_core::options::NamedOption;
use core::time::Duration;

type PaxosOption = NamedOption<Options>;

/// The longest wait of `backoff=uniform`, as in the simulated duels of `cargo bench`.
const UNIFORM_BACKOFF_MAX: Duration = Duration::from_millis(16);

pub(crate) fn all() -> Vec<PaxosOption> {
    vec![
        PaxosOption::choice("backoff", "turns|exponential|uniform|none", |options, value| {
            options.backoff = match value {
                "none" => Backoff::None,
                "uniform" => Backoff::Uniform { low: Duration::ZERO, high: UNIFORM_BACKOFF_MAX },
                "exponential" => Backoff::EXPONENTIAL,
                _ => Backoff::TURNS,
            };
        }),
        PaxosOption::time("backoff_base", |options, base| {
            if let Backoff::Exponential { cap, .. } = options.backoff {
                options.backoff = Policy::Exponential { base, cap }.into();
            }
        })
        // Turns have no base.
        .implying("backoff", "exponential")
        .requiring("backoff=exponential", |options| {
            matches!(options.backoff, Backoff::Exponential { .. })
        }),
        PaxosOption::time("backoff_max", |options, value| match &mut options.backoff {
            Backoff::Uniform { high: delay_max, .. }
            | Backoff::Exponential { cap: delay_max, .. } => *delay_max = value,
            Backoff::None => {}
        })
        .requiring("a back-off", |options| options.backoff != Backoff::None),
        PaxosOption::choice("sticky", "off|on", |options, value| {
            if let Policy::Turns { cap } | Policy::Sticky { cap } = Policy::from(options.backoff) {
                let policy =
                    if value == "on" { Policy::Sticky { cap } } else { Policy::Turns { cap } };
                options.backoff = policy.into();
            }
        })
        .requiring("backoff=turns", |options| Policy::from(options.backoff).takes_turns()),
        PaxosOption::choice("ballots", "outrank|increment", |options, value| {
            options.ballots = match value {
                "increment" => Ballots::Increment,
                _ => Ballots::Outrank,
            };
        }),
        PaxosOption::choice("give_up", "quorum_lost|first_reject", |options, value| {
            options.give_up = match value {
                "first_reject" => GiveUp::FirstReject,
                _ => GiveUp::QuorumLost,
            };
        }),
        PaxosOption::choice("thrifty", "off|on", |options, value| options.thrifty = value == "on"),
        PaxosOption::number("phase1", |options, value| options.phase1 = Some(value)),
        PaxosOption::number("phase2", |options, value| options.phase2 = Some(value)),
        PaxosOption::time("resend", |options, value| options.resend = value),
        PaxosOption::time("repair", |options, value| options.repair = value),
    ]
}
