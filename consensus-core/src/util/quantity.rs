//! Parses numbers with units, as people type them: `3s`, `500ms`, `64KiB`, `10k`.
//!
//! Flags, node files, fault specifications and link commands all use this parser. Text with two
//! possible meanings is an error that names both. There is no floating point, so the result is the
//! same on every machine.
//!
//! ```
//! use consensus_core::quantity;
//! assert_eq!(quantity::size("64MiB")?, 64 << 20);
//! assert_eq!(quantity::duration("1.5 s")?.as_millis(), 1500);
//! # Ok::<(), quantity::QuantityError>(())
//! ```

use alloc::{format, string::String, vec::Vec};
use core::time::Duration;

/// The text is not a valid quantity. The message is one line and shows a valid form.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{0}")]
pub struct QuantityError(String);

/// A kind of quantity.
struct QuantityKind {
    name: &'static str,
    example: &'static str,
    /// Each unit's spelling, and its size in the smallest unit.
    units: &'static [(&'static str, u64)],
    /// Whether a fraction of the smallest unit is dropped instead of rejected.
    truncates_fraction: bool,
}

const DURATION: QuantityKind = QuantityKind {
    name: "a duration",
    example: "500ms or 2s",
    units: &[
        ("ns", 1),
        ("us", 1_000),
        ("µs", 1_000),
        ("μs", 1_000),
        ("ms", 1_000_000),
        ("s", 1_000_000_000),
        ("sec", 1_000_000_000),
        ("min", 60_000_000_000),
        ("h", 3_600_000_000_000),
    ],
    // Programs print computed delays with more digits than a nanosecond has.
    truncates_fraction: true,
};

const SIZE: QuantityKind = QuantityKind {
    name: "a size",
    example: "4096 or 64MiB",
    units: &[
        ("", 1),
        ("B", 1),
        ("kB", 1_000),
        ("KB", 1_000),
        ("KiB", 1 << 10),
        ("MB", 1_000_000),
        ("MiB", 1 << 20),
        ("GB", 1_000_000_000),
        ("GiB", 1 << 30),
    ],
    truncates_fraction: false,
};

const COUNT: QuantityKind = QuantityKind {
    name: "a count",
    example: "64 or 10k",
    units: &[("", 1), ("k", 1_000), ("K", 1_000), ("M", 1_000_000), ("G", 1_000_000_000)],
    truncates_fraction: false,
};

/// Parses a duration, such as `150ms`, `1.5s` or `2min`. The unit is required.
///
/// # Errors
/// If the text is not a duration, or is ambiguous.
pub fn duration(text: &str) -> Result<Duration, QuantityError> {
    let (number, unit) = DURATION.split(text)?;
    match unit {
        "" => Err(QuantityError(format!("{number} has no unit; write {number}s or {number}ms"))),
        "m" => Err(QuantityError(format!(
            "`{text}` may be minutes or milliseconds; write {number}min or {number}ms"
        ))),
        _ => DURATION.scale(number, unit).map(Duration::from_nanos),
    }
}

/// Parses a number of bytes, such as `4096`, `64kB` or `64MiB`.
///
/// # Errors
/// If the text is not a size, or is ambiguous.
pub fn size(text: &str) -> Result<u64, QuantityError> {
    let (number, unit) = SIZE.split(text)?;
    if let "k" | "K" | "m" | "M" | "g" | "G" = unit {
        let unit = unit.to_uppercase();
        return Err(QuantityError(format!(
            "`{text}` may count in 1000 or in 1024; write {number}{unit}B or {number}{unit}iB"
        )));
    }
    SIZE.scale(number, unit)
}

/// Parses a count, such as `64`, `10k` or `1M`.
///
/// # Errors
/// If the text is not a count, or is ambiguous.
pub fn count(text: &str) -> Result<u64, QuantityError> {
    let (number, unit) = COUNT.split(text)?;
    if unit == "m" {
        return Err(QuantityError(format!("`{text}`: a million is {number}M")));
    }
    COUNT.scale(number, unit)
}

impl QuantityKind {
    fn invalid_error(&self, problem: &str) -> QuantityError {
        let Self { name, example, .. } = self;
        QuantityError(format!("{problem}; write {name} such as {example}"))
    }

    /// Separates the number from the unit, with or without spaces between them.
    fn split<'a>(&self, text: &'a str) -> Result<(&'a str, &'a str), QuantityError> {
        let text = text.trim();
        let number_end = text
            .find(|character: char| {
                !character.is_ascii_digit() && !matches!(character, '.' | '_' | ',')
            })
            .unwrap_or(text.len());
        let (number, unit) = text.split_at(number_end);
        if number.contains(',') {
            let (as_thousands, as_decimal) = (number.replace(',', ""), number.replace(',', "."));
            return Err(QuantityError(format!(
                "`{number}` may be {as_thousands} or {as_decimal}; write one of them"
            )));
        }
        match number {
            "" => Err(self.invalid_error("not a number")),
            number => Ok((number, unit.trim())),
        }
    }

    /// Multiplies `number` by its unit.
    fn scale(&self, number: &str, unit: &str) -> Result<u64, QuantityError> {
        let units = || self.units.iter();
        let exact_match = units().find(|(name, _)| *name == unit);
        let case_insensitive_match = || units().find(|(name, _)| name.eq_ignore_ascii_case(unit));
        let Some((_, factor)) = exact_match.or_else(case_insensitive_match) else {
            let unit_names: Vec<_> = units().map(|(name, _)| *name).collect();
            let unit_names = unit_names.join(" ");
            return Err(self.invalid_error(&format!(
                "`{unit}` is not one of the units {}",
                unit_names.trim()
            )));
        };
        let digits = number.replace('_', "");
        let (integer, fraction) = digits.split_once('.').unwrap_or((&digits, ""));
        // Half of the world separates thousands with a point.
        let is_digit_group = fraction.len() == 3 && !fraction.contains('.');
        if *factor == 1 && is_digit_group && !self.truncates_fraction {
            return Err(QuantityError(format!(
                "`{number}` may be {integer}{fraction} or {integer}; write one of them"
            )));
        }
        let decimal_places = u32::try_from(fraction.len()).unwrap_or(u32::MAX);
        let value = format!("{integer}{fraction}").parse::<u128>().ok();
        let value = value
            .and_then(|value| value.checked_mul(u128::from(*factor)))
            .zip(10_u128.checked_pow(decimal_places));
        match value {
            Some((value, scale)) if self.truncates_fraction || value % scale == 0 => {
                u64::try_from(value / scale)
                    .map_err(|_| self.invalid_error(&format!("{number}{unit} is too large")))
            }
            Some(_) => Err(self.invalid_error(&format!("{number}{unit} is not a whole number"))),
            None => Err(self.invalid_error(&format!("`{number}` is not a number"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString as _;

    #[test]
    fn numbers_with_units_are_read_exactly() {
        for (text, ns) in [
            ("3s", 3_000_000_000),
            ("500ms", 500_000_000),
            ("0.5 s", 500_000_000),
            ("1.5min", 90_000_000_000),
            ("250µs", 250_000),
            ("2H", 7_200_000_000_000),
            ("0.30000000000000004ms", 300_000),
        ] {
            assert_eq!(duration(text), Ok(Duration::from_nanos(ns)), "{text}");
        }
        for (text, bytes) in [
            ("64KiB", 65_536),
            ("64 kib", 65_536),
            ("64kB", 64_000),
            ("256", 256),
            ("0.5MiB", 524_288),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for (text, number) in
            [("10k", 10_000), ("2.5K", 2_500), ("1M", 1_000_000), ("10_000", 10_000)]
        {
            assert_eq!(count(text), Ok(number), "{text}");
        }
    }

    #[test]
    fn every_error_shows_a_valid_form() {
        let duration = |text| duration(text).map(|_| 0);
        for (result, advice) in [
            (duration("1m"), "1min or 1ms"),
            (duration("5"), "5s or 5ms"),
            (size("64k"), "64KB or 64KiB"),
            (count("1m"), "a million is 1M"),
            (count("10,000"), "10000 or 10.000"),
            (count("2.000"), "2000 or 2"),
            (size("4.096"), "4096 or 4"),
            (duration("0,5s"), "05 or 0.5"),
            (duration("soon"), "500ms"),
            (duration("3 parsecs"), "500ms"),
            (size("-1"), "64MiB"),
            (size("1.5B"), "64MiB"),
            (count("1.0001k"), "10k"),
            (count("1.2.3"), "10k"),
            (count("99999999999999999999M"), "10k"),
            (count(""), "10k"),
        ] {
            let error = result.expect_err(advice).to_string();
            assert!(error.contains(advice) && !error.contains('\n'), "{error}");
        }
    }
}
