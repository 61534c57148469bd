//! Registry of all algorithms, used by benchmarks and commands. A crate outside of this repository adds its
//! own through [`Registry`].

use crate::harness::{AtomicCommitLoad, Load, LogLoad, RegisterLoad};
use consensus_core::{Algorithm, runtime::Runnable};
use consensus_node_core::{
    placement,
    registry::{self, FirstNamed},
};
use std::marker::PhantomData;

pub use placement::{Coordinator, LogChoices, PlacedVisitor, has_election_timeout};

/// An action for every algorithm, or for the one with a given name.
pub trait Visitor {
    /// Acts on `A`. `L` is its application in the in-memory harness.
    fn visit<A: Runnable, L: Load<A>>(&mut self);
}

/// The algorithms that commands can select by name. [`Shipped`] lists those of this repository. A
/// program can list its own algorithm, with or without them:
///
/// ```
/// use bench::{algorithms::{Registry, Shipped, Visitor}, harness::LogLoad};
/// # use raft::Raft as Mine;
/// struct WithMine;
///
/// impl Registry for WithMine {
///     fn each(visitor: &mut impl Visitor) {
///         Shipped::each(visitor);
///         visitor.visit::<Mine, LogLoad>();
///     }
/// }
/// assert!(WithMine::names().contains(&"raft"));
/// ```
pub trait Registry: 'static {
    /// Visits every algorithm, always in display order.
    fn each(visitor: &mut impl Visitor);

    /// Returns the names of all algorithms.
    #[must_use]
    fn names() -> Vec<&'static str> {
        registry::names_of(|names| Self::each(&mut WithoutLoad(names)))
    }

    /// Visits the first algorithm called `name`. Returns false if there is none.
    fn named(name: &str, visitor: &mut impl Visitor) -> bool {
        let mut name_filter = FirstNamed::new(name, visitor);
        Self::each(&mut name_filter);
        name_filter.is_found()
    }
}

impl<V: Visitor> Visitor for FirstNamed<'_, V> {
    fn visit<A: Runnable, L: Load<A>>(&mut self) {
        if let Some(visitor) = self.select(A::NAME) {
            visitor.visit::<A, L>();
        }
    }
}

/// The algorithms of this repository.
#[derive(Clone, Copy, Debug)]
pub enum Shipped {}

impl Registry for Shipped {
    fn each(visitor: &mut impl Visitor) {
        each(visitor);
    }
}

macro_rules! algorithms {
    ($($algorithm:ty, $load:ty;)+) => {
        /// The names of the shipped algorithms, in display order.
        pub const NAMES: &[&str] = &[$(<$algorithm as Algorithm>::NAME),+];

        /// Visits every shipped algorithm, in the order of [`NAMES`].
        pub fn each(visitor: &mut impl Visitor) {
            $(visitor.visit::<$algorithm, $load>();)+
        }
    };
}

consensus_node_core::shipped_algorithms!(algorithms);

/// As [`placed_with`], with a snapshot every `snapshot_bytes` of commands.
pub fn placed<R: Registry>(
    name: &str,
    coordinator: Coordinator,
    participant_count: u16,
    snapshot_bytes: usize,
    visitor: &mut impl PlacedVisitor,
) -> bool {
    let mut choices = LogChoices::default();
    choices.snapshot_bytes = snapshot_bytes;
    placed_with::<R>(name, coordinator, participant_count, choices, visitor)
}

/// Visits the algorithm that `R` calls `name`, with `participant_count` nodes numbered from 1 and the
/// coordinator placed as given. Returns false if there is no such algorithm, or it does not support
/// that placement.
pub fn placed_with<R: Registry>(
    name: &str,
    coordinator: Coordinator,
    participant_count: u16,
    choices: LogChoices,
    visitor: &mut impl PlacedVisitor,
) -> bool {
    placement::placed_with::<Served<R>>(name, coordinator, participant_count, choices, visitor)
}

/// The algorithms of `R` without their loads, as the commands of `consensus-node` take them.
#[derive(Debug)]
pub struct Served<R>(PhantomData<R>);

impl<R: Registry> registry::Registry for Served<R> {
    fn each(visitor: &mut impl registry::Visitor) {
        R::each(&mut WithoutLoad(visitor));
    }

    fn names() -> Vec<&'static str> {
        R::names()
    }

    fn named(name: &str, visitor: &mut impl registry::Visitor) -> bool {
        R::named(name, &mut WithoutLoad(visitor))
    }
}

struct WithoutLoad<'a, V>(&'a mut V);

impl<V: registry::Visitor> Visitor for WithoutLoad<'_, V> {
    fn visit<A: Runnable, L: Load<A>>(&mut self) {
        self.0.visit::<A>();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replicated::OverShards;
    use consensus_core::NodeId;

    #[derive(Default)]
    struct VisitedNames(Vec<&'static str>);

    impl Visitor for VisitedNames {
        fn visit<A: Runnable, L: Load<A>>(&mut self) {
            self.0.push(A::NAME);
        }
    }

    #[test]
    fn coordinator_placement_is_validated() {
        struct VisitCount(usize);
        impl PlacedVisitor for VisitCount {
            fn visit<A: Runnable>(&mut self, options: A::Options) {
                let nodes = (1..=6).map(NodeId);
                let members = consensus_core::Members::new(nodes).unwrap();
                assert!(A::config(&options, &members, NodeId(1)).is_ok());
                self.0 += 1;
            }
        }
        let mut count = VisitCount(0);
        for coordinator in [Coordinator::Together, Coordinator::Apart, Coordinator::Replicated] {
            assert!(placed::<Shipped>("twophase", coordinator, 3, 0, &mut count));
            let is_colocated = coordinator == Coordinator::Together;
            assert_eq!(placed::<Shipped>("raft", coordinator, 3, 0, &mut count), is_colocated);
        }
        assert_eq!(count.0, 4);
    }

    /// Otherwise plain two-phase commit would be started instead.
    #[test]
    fn shards_reject_a_separate_coordinator() {
        struct Names(Vec<&'static str>);
        impl PlacedVisitor for Names {
            fn visit<A: Runnable>(&mut self, _: A::Options) {
                self.0.push(A::NAME);
            }
        }
        let mut names = Names(Vec::new());
        let mut choices = LogChoices::default();
        choices.shards = Some(4);
        for coordinator in [Coordinator::Together, Coordinator::Apart, Coordinator::Replicated] {
            let is_placed = placed_with::<Shipped>("twophase", coordinator, 3, choices, &mut names);
            assert_eq!(is_placed, coordinator == Coordinator::Together);
        }
        assert_eq!(names.0, [OverShards::NAME]);
    }

    #[test]
    fn each_visits_all_and_named_visits_one() {
        let mut visited = VisitedNames::default();
        each(&mut visited);
        assert_eq!(visited.0, NAMES);
        assert_eq!(Shipped::names(), NAMES);
        assert_eq!(<registry::Shipped as registry::Registry>::names(), NAMES);
        for name in NAMES {
            let mut visited = VisitedNames::default();
            assert!(Shipped::named(name, &mut visited));
            assert_eq!(visited.0, [*name]);
        }
        assert!(!Shipped::named("viewstamped", &mut VisitedNames::default()));
    }
}
