//! The options that can be set [by name](consensus_core::options).

use crate::{Backoff, Ballots, GiveUp, Options};
use alloc::{vec, vec::Vec};
use consensus_core::options::NamedOption;
use core::time::Duration;

type Named = NamedOption<Options>;

/// The longest wait of `backoff=uniform`, as in the simulated duels of `cargo bench`.
const UNIFORM_BACKOFF_MAX: Duration = Duration::from_millis(16);

pub(crate) fn all() -> Vec<Named> {
    vec![
        Named::choice(
            "backoff",
            "turns|exponential|uniform|none",
            |options, value| {
                options.backoff = match value {
                    "none" => Backoff::None,
                    "uniform" => Backoff::Uniform {
                        low: Duration::ZERO,
                        high: UNIFORM_BACKOFF_MAX,
                    },
                    "exponential" => Backoff::EXPONENTIAL,
                    _ => Backoff::TURNS,
                };
            },
        ),
        // Turns have no base, so this selects exponential back-off, as it always has.
        Named::time("backoff_base", |options, value| {
            if let Backoff::Exponential { base, .. } = &mut options.backoff {
                *base = value;
            }
        })
        .requiring("backoff=exponential", |options| {
            matches!(options.backoff, Backoff::Exponential { .. })
        }),
        Named::time("backoff_max", |options, value| match &mut options.backoff {
            Backoff::Uniform { high: max, .. } | Backoff::Exponential { cap: max, .. } => {
                *max = value
            }
            Backoff::None => {}
        })
        .requiring("a back-off", |options| options.backoff != Backoff::None),
        Named::choice("sticky", "off|on", |options, value| {
            options.backoff.set_sticky(value == "on");
        })
        .requiring("backoff=turns", |options| options.backoff.takes_turns()),
        Named::choice("ballots", "outrank|increment", |options, value| {
            options.ballots = match value {
                "increment" => Ballots::Increment,
                _ => Ballots::Outrank,
            };
        }),
        Named::choice("give_up", "quorum_lost|first_reject", |options, value| {
            options.give_up = match value {
                "first_reject" => GiveUp::FirstReject,
                _ => GiveUp::QuorumLost,
            };
        }),
        Named::choice("thrifty", "off|on", |options, value| {
            options.thrifty = value == "on"
        }),
        Named::number("phase1", |options, value| options.phase1 = Some(value)),
        Named::number("phase2", |options, value| options.phase2 = Some(value)),
        Named::time("resend", |options, value| options.resend = value),
        Named::time("repair", |options, value| options.repair = value),
    ]
}
