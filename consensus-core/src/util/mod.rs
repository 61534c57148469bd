//! Collections and parsers that know nothing about agreement.

pub(crate) mod arena;
pub mod hashed;
pub mod hot_vec;
pub(crate) mod ignored_in_eq;
pub mod prefetch;
pub mod quantity;
pub(crate) mod short_list;
pub mod sorted;
pub mod text;
