//! Demo applications. The harnesses replicate them and the checkers verify them, and they also
//! serve as examples.
//!
//! | module | application | runs on |
//! |---|---|---|
//! | [`kv`] | key-value store with versions and compare-and-set | registers and replicated logs |
//! | [`bank`] | accounts on several nodes, and transfers between them | atomic commit |
//! | [`locks`] | lock table with three deadlock prevention policies | used by the bank |

pub mod bank;
pub mod kv;
pub mod locks;
