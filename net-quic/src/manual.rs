//! Compiles the Rust samples of the manual as doc tests.

#[doc = include_str!("../../README.md")]
struct Readme;

#[doc = include_str!("../../docs/guides/clients.md")]
struct Clients;

#[doc = include_str!("../../docs/guides/own-transport.md")]
struct OwnTransport;

#[doc = include_str!("../../docs/guides/testing.md")]
struct Testing;

#[doc = include_str!("../../docs/operating/bootstrap.md")]
struct Bootstrap;

#[doc = include_str!("../../docs/operating/lost-disk.md")]
struct LostDisk;

#[doc = include_str!("../../docs/operating/membership.md")]
struct Membership;

#[doc = include_str!("../../docs/operating/monitoring.md")]
struct Monitoring;

#[doc = include_str!("../../docs/reference/api.md")]
struct Api;

#[doc = include_str!("../../docs/tutorial.md")]
struct Tutorial;
