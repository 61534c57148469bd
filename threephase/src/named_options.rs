//! The options that can be set [by name](consensus_core::options).

use crate::{Mode, Options};
use alloc::{vec, vec::Vec};
use consensus_core::{
    NodeId,
    options::{LOCK_POLICIES, NamedOption, lock_policy},
};

type Named = NamedOption<Options>;

pub(crate) fn all() -> Vec<Named> {
    vec![
        Named::choice("mode", "classic|quorum", |options, value| {
            options.mode = match value {
                "quorum" => Mode::Quorum,
                _ => Mode::Classic,
            };
        }),
        Named::choice("locks", LOCK_POLICIES, |options, value| {
            options.service.policy = lock_policy(value)
        }),
        Named::choice("coordinator", "first|any", |options, value| {
            options.coordinator = (value == "first").then_some(NodeId(1))
        }),
        Named::choice("eager", "off|on", |options, value| {
            options.eager = value == "on"
        }),
        Named::time("bound", |options, value| options.bound = value),
        Named::time("votes", |options, value| options.votes = value),
    ]
}
