//! Rules for this repository that no compiler checks: dependencies between crates, the size of protocol
//! crates and their layout, reasons for early messages, no unfinished work, named features, and valid links and test
//! names in the docs.

mod alerts;
mod dependencies;
mod early_messages;
mod features;
mod pages;
mod protocol_layout;
mod scenarios;
mod sources;
