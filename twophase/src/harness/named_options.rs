//! The options that can be set [by name](consensus_core::options).

use crate::{Options, Presumption};
use alloc::{vec, vec::Vec};
use consensus_core::{
    NodeId,
    options::{LOCK_POLICIES, NamedOption, lock_policy},
};

type TwoPhaseOption = NamedOption<Options>;

pub(crate) fn all() -> Vec<TwoPhaseOption> {
    vec![
        TwoPhaseOption::choice("locks", LOCK_POLICIES, |options, value| {
            options.service.policy = lock_policy(value)
        }),
        TwoPhaseOption::choice("coordinator", "first|any", |options, value| {
            options.coordinator = (value == "first").then_some(NodeId(1))
        }),
        TwoPhaseOption::choice("presumption", "abort|commit|nothing", |options, value| {
            options.presumption = match value {
                "commit" => Presumption::Commit,
                "nothing" => Presumption::Nothing,
                _ => Presumption::Abort,
            };
        }),
        TwoPhaseOption::choice("one_phase", "on|off", |options, value| {
            options.one_phase = value == "on"
        }),
        TwoPhaseOption::choice("read_only", "on|off", |options, value| {
            options.read_only = value == "on"
        }),
    ]
}
