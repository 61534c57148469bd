//! Compiles the manual's programs with databases as doc tests.

#[cfg(feature = "postgres")]
#[doc = include_str!("../../../../docs/guides/databases.md")]
struct Databases;

#[cfg(feature = "postgres")]
#[doc = include_str!("../../../../docs/guides/replicated-coordinator.md")]
struct ReplicatedCoordinator;
