//! The options that can be set [by name](consensus_core::options).

use crate::Options;
use alloc::{vec, vec::Vec};
use consensus_core::options::NamedOption;

type RaftOption = NamedOption<Options>;

/// The lease of `reads=lease` as a share of the election timeout. The rest is the margin for clock
/// drift.
const LEASE_PERCENT: u8 = 80;

pub(crate) fn all() -> Vec<RaftOption> {
    vec![
        RaftOption::choice("reads", "leader|lease|follower", |options, value| {
            options.reads_anywhere = value == "follower";
            options.lease_percent = (value == "lease").then_some(LEASE_PERCENT);
        }),
        RaftOption::choice("pre_vote", "on|off", |options, value| options.pre_vote = value == "on"),
        RaftOption::choice("check_quorum", "on|off", |options, value| {
            options.check_quorum = value == "on"
        }),
        RaftOption::percent("lease_percent", |options, value| options.lease_percent = Some(value)),
        RaftOption::choice("parallel_write", "on|off", |options, value| {
            options.parallel_write = value == "on"
        }),
        RaftOption::bytes("append_bytes_max", |options, value| options.append_bytes_max = value),
        RaftOption::number("inflight_appends_max", |options, value| {
            options.inflight_appends_max = value
        }),
        RaftOption::bytes("keep_bytes", |options, value| options.keep_bytes = value),
    ]
}
