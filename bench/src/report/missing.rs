//! Values that were not measured: null in `report.json`, never zero.
//!
//! The schema's types hold plain numbers, so a value that no measurement produces stands for a missing one:
//! all zeros for a latency or a cost, and `NaN` for a single number.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// For `#[serde(with)]`: writes an all-zero value as null.
pub(crate) fn serialize<T, S>(value: &T, serializer: S) -> Result<S::Ok, S::Error>
where
    T: Serialize + Default + PartialEq,
    S: Serializer,
{
    let measured = (*value != T::default()).then_some(value);
    measured.serialize(serializer)
}

/// The inverse of `serialize`. A field that is missing from the file is still an error.
pub(crate) fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
where
    T: Deserialize<'de> + Default,
    D: Deserializer<'de>,
{
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// A number that is null when it is `NaN`, as JSON requires.
pub(crate) fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or(f64::NAN))
}

/// The value of a field that earlier releases did not write.
pub(super) const fn unknown() -> f64 {
    f64::NAN
}

/// One figure of a latency or a cost; `NaN` when it was not measured.
pub(super) fn figure_or_nan<T: Default + PartialEq>(value: &T, select: impl Fn(&T) -> f64) -> f64 {
    if *value == T::default() { f64::NAN } else { select(value) }
}
