//! Nodes, compiled here once for each algorithm of this repository.
//!
//! The commands of `consensus-node` and `xtask` run once each, so the profiles `long` and `xtask`
//! build them without optimisation, in a quarter of the time.
//! If a generic function is `#[inline(never)]`, rustc links a
//! dependency's instance of it instead of compiling it again. A node that is started through
//! [`start`] or [`start_replica`] therefore runs the optimised code of this crate.
//!
//! Below `opt-level = 2`, rustc shares all other instances too. This crate would then call those of
//! its unoptimised dependencies, even of `Vec::push` and `AtomicU64::load`, instead of inlining them.

use consensus_core::{Contract, runtime::Runnable};
use net_quic::node::{self, Host, ReplicaSettings, RunningNode, Settings, StartError};
use std::pin::Pin;

/// The start of a node.
pub type Starting<'a, A> = Pin<Box<dyn Future<Output = Result<RunningNode<A>, StartError>> + 'a>>;

/// As [`node::start`].
#[inline(never)]
pub fn start<A: Runnable>(settings: Settings<A>) -> Starting<'static, A> {
    Box::pin(node::start(settings))
}

/// Whether a node can run several groups of an algorithm. Test this in a `const` block, so that no
/// host is compiled for the other algorithms.
#[must_use]
pub const fn is_hosted<A: Runnable>() -> bool {
    matches!(A::CONTRACT, Contract::ReplicatedLog)
}

/// As [`Host::start_service`] with the algorithm's key-value service.
#[inline(never)]
pub fn start_replica<A: Runnable>(host: &Host, settings: ReplicaSettings<A>) -> Starting<'_, A> {
    let make_service = |options: &_, members: &_, node, boot| {
        Box::new(A::service(options, members, node, boot)) as Box<_>
    };
    Box::pin(host.start_service(settings, make_service))
}

/// Behind a feature, because programs that use only `bench` need none of these instances.
#[cfg(all(feature = "instances", precompiles, not(test)))]
mod instances {
    use super::*;
    use crate::{
        registry::{Registry as _, Shipped, Visitor},
        replicated::{OverRaft, OverShards},
    };
    use std::hint::black_box;

    struct InstanceCompiler;

    impl Visitor for InstanceCompiler {
        fn visit<A: Runnable>(&mut self) {
            black_box(start::<A> as fn(_) -> _);
            if const { is_hosted::<A>() } {
                black_box(start_replica::<A> as fn(&Host, ReplicaSettings<A>) -> Starting<'_, A>);
            }
        }
    }

    /// Refers to every instance, so that the compiler emits it. Never called.
    pub fn compile() {
        Shipped::each(&mut InstanceCompiler);
        InstanceCompiler.visit::<OverRaft>();
        InstanceCompiler.visit::<OverShards>();
    }
}
#[cfg(all(feature = "instances", precompiles, not(test)))]
#[doc(hidden)]
pub use instances::compile;
