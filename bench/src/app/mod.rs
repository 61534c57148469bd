//! Client operations and responses, by contract.

pub mod bank;
mod client;
pub mod kv;

pub use client::Client;
