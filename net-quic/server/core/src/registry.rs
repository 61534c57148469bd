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
        names_of(Self::each)
    }

    /// Visits the first algorithm called `name`. Returns false if there is none.
    fn named(name: &str, visitor: &mut impl Visitor) -> bool {
        let mut first_named = FirstNamed::new(name, visitor);
        Self::each(&mut first_named);
        first_named.is_found()
    }
}

/// Collects the names of the algorithms that it visits.
#[doc(hidden)]
#[derive(Debug)]
pub struct Names(Vec<&'static str>);

impl Visitor for Names {
    fn visit<A: Runnable>(&mut self) {
        self.0.push(A::NAME);
    }
}

/// The names of the algorithms that `for_each_algorithm` visits.
#[doc(hidden)]
pub fn names_of(for_each_algorithm: impl FnOnce(&mut Names)) -> Vec<&'static str> {
    let mut names = Names(Vec::new());
    for_each_algorithm(&mut names);
    names.0
}

/// Restricts a visitor to the first algorithm with a given name.
#[doc(hidden)]
#[derive(Debug)]
pub struct FirstNamed<'a, V> {
    /// `None` once the algorithm has been found.
    name: Option<&'a str>,
    visitor: &'a mut V,
}

impl<'a, V> FirstNamed<'a, V> {
    pub const fn new(name: &'a str, visitor: &'a mut V) -> Self {
        let name = Some(name);
        Self { name, visitor }
    }

    /// The visitor, if it is to visit the algorithm called `name`.
    pub fn select(&mut self, name: &str) -> Option<&mut V> {
        self.name.take_if(|requested_name| *requested_name == name)?;
        Some(self.visitor)
    }

    #[must_use]
    pub const fn is_found(&self) -> bool {
        self.name.is_none()
    }
}

impl<V: Visitor> Visitor for FirstNamed<'_, V> {
    fn visit<A: Runnable>(&mut self) {
        if let Some(visitor) = self.select(A::NAME) {
            visitor.visit::<A>();
        }
    }
}

/// The only list of this repository's algorithms. Passes them to the macro `$with`, each with the
/// name of its load in `bench::harness`.
#[doc(hidden)]
#[macro_export]
macro_rules! shipped_algorithms {
    ($with:ident) => {
        $with! {
            paxos::Paxos, RegisterLoad;
            multipaxos::MultiPaxos, LogLoad;
            raft::Raft, LogLoad;
            twophase::TwoPhase, AtomicCommitLoad;
            threephase::ThreePhase, AtomicCommitLoad;
        }
    };
}

/// The algorithms of this repository.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Shipped {}

impl Registry for Shipped {
    fn each(visitor: &mut impl Visitor) {
        macro_rules! visit {
            ($($algorithm:ty, $load:ident;)+) => {
                $(visitor.visit::<$algorithm>();)+
            };
        }
        shipped_algorithms!(visit);
    }
}
