//! The commands of this repository, for any set of algorithms: `cargo xtask --help`.
//!
//! The binary runs them for the algorithms of this repository. A crate with an algorithm of its own calls
//! [`run`] from its own `main` and has every command for it, real nodes included: `cluster` starts the same
//! program once for each node.
//!
//! ```no_run
//! # struct WithMine;
//! # impl bench::algorithms::Registry for WithMine {
//! #     fn each(visitor: &mut impl bench::algorithms::Visitor) {
//! #         bench::algorithms::Shipped::each(visitor);
//! #     }
//! # }
//! fn main() -> std::process::ExitCode {
//!     xtask::run::<WithMine>() // `WithMine` implements `bench::algorithms::Registry`
//! }
//! ```
#![forbid(unsafe_code)]
#![warn(missing_docs)]
// The print macros panic on a closed pipe; see `output`.
#![warn(clippy::print_stdout, clippy::print_stderr)]

mod algorithms;
mod cluster;
mod compare;
mod compat;
mod flags;
mod harness;
mod peers;
mod playground;
mod proc;
mod report;
mod reproduce;
mod scenario;
mod sim;
mod study;
mod variant;

use algorithms::Catalogue;
use bench::algorithms::{Registry, Served};
use consensus_node::{
    certs, exit_status, interrupt, node, operate, output, program, progress, quoted, supervised,
};
use flags::Command;
use std::process::ExitCode;

/// [`run`] with the algorithms of this repository. They are compiled here, once: a program that adds its own
/// uses this compiled code.
#[cfg(not(test))]
#[must_use]
pub fn run_shipped() -> ExitCode {
    run::<bench::algorithms::Shipped>()
}

/// Runs the command line with the algorithms of `R`. Scenarios and published tables always use this
/// repository's algorithms.
#[must_use]
pub fn run<R: Registry>() -> ExitCode {
    program::embed("cargo xtask", &harness::BenchmarkHarness);
    let _signal_runtime = match interrupt::emulate_default_actions() {
        Ok(runtime) => runtime,
        Err(error) => return exit_status::status(Err(error)),
    };
    let arguments = match consensus_node::flags::parse::<flags::Arguments>() {
        Ok(arguments) => arguments,
        Err(status) => return status,
    };
    exit_status::status(match arguments.command {
        Command::Cluster(flags) => cluster::command(&flags, Catalogue::of::<R>()),
        Command::Load { directory } => cluster::generate_load(&directory),
        Command::RoundTrip { addresses } => cluster::print_round_trip(&addresses),
        Command::Study(flags) => study::command(&flags, Catalogue::of::<R>()),
        Command::Server(command) => consensus_node::execute::<Served<R>>(&command),
        Command::Sim(flags) => sim::command::<R>(&flags),
        Command::Scenario(flags) => scenario::run(&flags),
        Command::Playground(flags) => playground::run(&flags),
        Command::Reproduce(flags) => reproduce::command(&flags),
        Command::Report(flags) => report::run::<R>(&flags),
        Command::Compare(flags) => compare::run(&flags),
        Command::Peers(flags) => peers::run(&flags, Catalogue::of::<R>()),
    })
}
