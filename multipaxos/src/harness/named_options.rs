//! The options that can be set [by name](consensus_core::options).

use crate::Options;
use alloc::{vec, vec::Vec};
use consensus_core::options::NamedOption;
use core::time::Duration;

type Named = NamedOption<Options>;

/// The lease of `reads=lease` in heartbeat intervals, so that it outlasts a few late renewals.
const LEASE_HEARTBEATS: u32 = 6;

pub(crate) fn all() -> Vec<Named> {
    vec![
        Named::choice("reads", "leader|lease", |options, value| {
            options.lease = (value == "lease").then(|| options.heartbeat * LEASE_HEARTBEATS);
        }),
        Named::number("lease_ms", |options, value| {
            options.lease = Some(Duration::from_millis(value as u64))
        }),
        Named::number("phase1", |options, value| options.phase1 = Some(value)),
        Named::number("phase2", |options, value| options.phase2 = Some(value)),
        Named::choice("parallel_write", "on|off", |options, value| {
            options.parallel_write = value == "on"
        }),
        Named::number("alpha", |options, value| options.alpha = value as u64),
        Named::bytes("append_bytes_max", |options, value| options.append_bytes_max = value),
        Named::number("inflight_accepts_max", |options, value| {
            options.inflight_accepts_max = value
        }),
        Named::bytes("keep_bytes", |options, value| options.keep_bytes = value),
    ]
}
