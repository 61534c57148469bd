//! The options that can be set [by name](consensus_core::options).

use crate::{Mode, Options};
use alloc::{vec, vec::Vec};
use consensus_core::{
    NodeId,
    options::{LOCK_POLICIES, NamedOption, lock_policy},
};

type ThreePhaseOption = NamedOption<Options>;

pub(crate) fn all() -> Vec<ThreePhaseOption> {
    vec![
        ThreePhaseOption::choice("mode", "classic|quorum", |options, value| {
            options.mode = match value {
                "quorum" => Mode::Quorum,
                _ => Mode::Classic,
            };
        }),
        ThreePhaseOption::choice("locks", LOCK_POLICIES, |options, value| {
            options.service.policy = lock_policy(value)
        }),
        ThreePhaseOption::choice("coordinator", "first|any", |options, value| {
            options.coordinator = (value == "first").then_some(NodeId(1))
        }),
        ThreePhaseOption::choice("eager", "off|on", |options, value| options.eager = value == "on"),
        ThreePhaseOption::time("bound", |options, value| options.bound = value),
        ThreePhaseOption::time("votes", |options, value| options.votes = value),
    ]
}
