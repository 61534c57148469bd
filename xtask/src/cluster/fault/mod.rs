//! Fault injection for a cluster of real processes.

mod attack;
mod cuts;
mod disk;
mod injector;
mod links;
mod members;
mod process;
mod roles;
mod schedule;
mod tamper;

pub(crate) use injector::FaultInjector;
pub(crate) use schedule::{FaultEvent, Schedule};
