//! The sans-I/O node with all five protocols, in virtual time.
#![allow(clippy::unwrap_used)]

mod applications;
mod boot;
mod cluster;
mod crashes;
mod logs;
mod misuse;
mod stores;
