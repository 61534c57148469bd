//! Durations, sizes and counts in a node's configuration file, with the same units as flags.

use crate::flags::value;
use consensus_core::quantity;
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};
use std::{collections::BTreeMap, time::Duration};

/// A duration with its unit, such as `"2s"`; more than zero.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Debug)]
#[serde(into = "String")]
pub struct Span(Duration);

impl<'de> Deserialize<'de> for Span {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let span = value::span(&deserialize_as_text(deserializer)?);
        span.map(Self).map_err(error_with_quoting_hint::<D>)
    }
}

impl From<Span> for String {
    /// Uses the largest unit that loses nothing.
    fn from(span: Span) -> Self {
        let nanos = span.0.as_nanos();
        let units = [("s", 1_000_000_000), ("ms", 1_000_000), ("us", 1_000)];
        let exact_unit =
            units.into_iter().find(|(_, unit_nanos)| nanos.is_multiple_of(*unit_nanos));
        let (unit, unit_nanos) = exact_unit.unwrap_or(("ns", 1));
        format!("{}{unit}", nanos / unit_nanos)
    }
}

impl From<Span> for Duration {
    fn from(span: Span) -> Self {
        span.0
    }
}

impl From<Duration> for Span {
    fn from(duration: Duration) -> Self {
        Self(duration)
    }
}

/// A number of bytes: `4096` or `"64MiB"`.
pub(super) fn size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    quantity::size(&deserialize_as_text(deserializer)?).map_err(error_with_quoting_hint::<D>)
}

/// A [`size`] for an optional key.
pub(super) fn some_size<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<u64>, D::Error> {
    size(deserializer).map(Some)
}

/// A count: `4096` or `"4k"`.
pub(super) fn count<'de, D: Deserializer<'de>, T: TryFrom<u64>>(
    deserializer: D,
) -> Result<T, D::Error> {
    let count = quantity::count(&deserialize_as_text(deserializer)?)
        .map_err(error_with_quoting_hint::<D>)?;
    T::try_from(count).map_err(|_| D::Error::custom(format!("{count} is too large")))
}

/// A [`count`] for an optional key.
pub(super) fn some_count<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<usize>, D::Error> {
    count(deserializer).map(Some)
}

/// Named options. Numbers need no quotes, and `true` and `false` mean `on` and `off`.
pub(super) fn options<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<String, String>, D::Error> {
    let as_text = |(name, value)| match value {
        toml::Value::String(text) => (name, text),
        toml::Value::Boolean(true) => (name, "on".to_owned()),
        toml::Value::Boolean(false) => (name, "off".to_owned()),
        other => (name, other.to_string()),
    };
    Ok(toml::Table::deserialize(deserializer)?.into_iter().map(as_text).collect())
}

/// A value of any type as text, so that every mistake gets the parser's message and its example.
fn deserialize_as_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<String, D::Error> {
    Ok(match toml::Value::deserialize(deserializer)? {
        toml::Value::String(text) => text,
        other => other.to_string(),
    })
}

/// The parser's examples are written as for a flag.
fn error_with_quoting_hint<'de, D: Deserializer<'de>>(error: impl std::fmt::Display) -> D::Error {
    D::Error::custom(format!("{error} (a value with a unit needs quotes)"))
}
