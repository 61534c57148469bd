//! Commands that operate a running cluster.

mod backup;
mod checksum;
pub mod every_group;
mod inspect;
mod kv;
mod layout;
mod members;
mod membership;
mod newcomer;
mod reach;
mod recover;
mod recover_groups;
mod recover_registers;
mod restore_shards;
pub(crate) mod supported;
mod transactions;

pub(crate) use backup::{backup, restore};
pub(crate) use checksum::checksum;
pub(crate) use inspect::inspect;
pub(crate) use kv::kv;
pub(crate) use layout::init;
pub(crate) use members::members;
pub(crate) use membership::diagnose_unreachable;
pub use newcomer::add as add_member;
pub(crate) use reach::run;
pub(crate) use recover::recover;
pub(crate) use transactions::transactions;
