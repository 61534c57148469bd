//! The algorithms that a program can run, by name.

use consensus_core::runtime::Runnable;

/// An action for every algorithm, or for the algorithm with a given name.
pub trait Visitor {
    /// Acts on `A`.
    fn visit<A: Runnable>(&mut self);
}

/// A list of algorithms. [`Shipped`] lists those of this repository.
pub trait Registry: 'static {
    /// Visits all algorithms, always in the same order.
    fn each(visitor: &mut impl Visitor);

    /// Their names.
    #[must_use]
    fn names() -> Vec<&'static str> {
        struct Names(Vec<&'static str>);
        impl Visitor for Names {
            fn visit<A: Runnable>(&mut self) {
                self.0.push(A::NAME);
            }
        }
        let mut names = Names(Vec::new());
        Self::each(&mut names);
        names.0
    }

    /// Visits the algorithm called `name`; false when there is none. If two have the same name, visits the
    /// first.
    fn named(name: &str, visitor: &mut impl Visitor) -> bool {
        struct One<'a, V> {
            name: &'a str,
            visitor: &'a mut V,
            found: bool,
        }
        impl<V: Visitor> Visitor for One<'_, V> {
            fn visit<A: Runnable>(&mut self) {
                if A::NAME == self.name && !self.found {
                    self.found = true;
                    self.visitor.visit::<A>();
                }
            }
        }
        let mut one = One {
            name,
            visitor,
            found: false,
        };
        Self::each(&mut one);
        one.found
    }
}

/// The algorithms of this repository.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Shipped {}

impl Registry for Shipped {
    fn each(visitor: &mut impl Visitor) {
        visitor.visit::<paxos::Paxos>();
        visitor.visit::<multipaxos::MultiPaxos>();
        visitor.visit::<raft::Raft>();
        visitor.visit::<twophase::TwoPhase>();
        visitor.visit::<threephase::ThreePhase>();
    }
}
