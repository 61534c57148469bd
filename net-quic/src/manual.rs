//! Compiles the Rust samples of the manual as doc tests.

#[doc = include_str!("../../docs/guides/clients.md")]
struct Clients;

#[doc = include_str!("../../docs/guides/own-transport.md")]
struct OwnTransport;

#[doc = include_str!("../../docs/guides/state-machine.md")]
struct StateMachines;

#[doc = include_str!("../../docs/operating/lost-disk.md")]
struct LostDisk;

#[doc = include_str!("../../docs/tutorial.md")]
struct Tutorial;
