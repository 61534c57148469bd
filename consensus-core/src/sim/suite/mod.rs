//! Tests for every algorithm of a contract. Each public function is one test, which panics if the
//! algorithm fails it. [`contract_tests!`](crate::contract_tests) runs those that apply to the
//! features of an algorithm, with its own seeds and options.
//!
//! | module | tests |
//! |---|---|
//! | [`common`] | safety and progress under faults; determinism; planted bugs |
//! | [`register`] | durability of chosen values |
//! | [`replicated_log`] | shared scenarios, membership, lost disks, quiescence, cancellation, allocations |
//! | [`snapshots`] | stalled, failed and slow snapshot transfers of a replicated log |
//! | [`atomic_commit`] | votes, read-only participants, checkpoints, unconfirmed outcomes |

pub mod atomic_commit;
pub mod common;
pub mod register;
pub mod replicated_log;
pub mod snapshots;
mod tier;

#[allow(deprecated)]
pub use super::compat::scaled;
pub use tier::{is_long_tier, tier_seeds};

/// Defines one test for each listed function of a module of [`suite`](crate::sim::suite). A
/// function with a second type parameter is listed as `name::<Type>(…)`. Attributes such as
/// `#[ignore]` may precede it.
///
/// ```text
/// consensus_core::contract_tests! { common for MyProtocol:
///     seeds_keep_every_guarantee(0..300);
///     the_same_seed_takes_the_same_steps(0..20);
/// }
/// ```
#[macro_export]
macro_rules! contract_tests {
    ($suite:ident for $algorithm:ty: $($(#[$attribute:meta])* $name:ident $(::<$type:ty>)? ($($argument:expr),*);)*) => {
        $(#[test]
        $(#[$attribute])*
        fn $name() {
            $crate::sim::suite::$suite::$name::<$algorithm $(, $type)?>($($argument),*);
        })*
    };
}
