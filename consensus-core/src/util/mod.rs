//! Collections and parsers that know nothing about agreement.

pub mod hashed;
pub mod hot_vec;
pub(crate) mod ignored_in_eq;
pub mod quantity;
pub mod sorted;
pub mod text;
