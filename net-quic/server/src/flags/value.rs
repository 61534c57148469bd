//! Parsers for the values of flags: a plain number in the unit that the flag documents, or a number with its
//! own unit. Every error completes clap's sentence `invalid value 'x' for '--flag <X>': …`.

use consensus_core::quantity::{self, QuantityError};
use std::{ops::RangeInclusive, str::FromStr, time::Duration};

fn error_message(error: QuantityError) -> String {
    error.to_string()
}

/// A count, such as `10000` or `10k`, within a range.
pub fn count<T>(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static
where
    T: TryFrom<u64>,
{
    move |text| check_range(quantity::count(text).map_err(error_message)?, &range, "")
}

/// One value, or several separated by commas: `1,8,64`.
pub fn list<T: PartialEq>(
    parse_item: impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static,
) -> impl Fn(&str) -> Result<Box<[T]>, String> + Clone + Send + Sync + 'static {
    move |text| {
        let words: Vec<_> = text.split(',').map(str::trim).collect();
        // In `10,000` the comma separates thousands.
        let has_leading_zero = |word: &str| matches!(word.as_bytes(), [b'0', b'0'..=b'9', ..]);
        if let Some([previous_word, word]) =
            words.array_windows().find(|[_, w]| has_leading_zero(w))
        {
            return Err(format!(
                "commas separate several numbers; write {previous_word}{word} for {previous_word},{word}"
            ));
        }
        let mut values = Vec::new();
        for word in words {
            let value = parse_item(word)?;
            if values.contains(&value) {
                return Err(format!("{word} is listed twice"));
            }
            values.push(value);
        }
        Ok(values.into())
    }
}

/// A [`list`] of numbers that may have fractions. Rejects what looks like a decimal comma.
pub fn fractions(
    parse_item: fn(&str) -> Result<f64, String>,
) -> impl Fn(&str) -> Result<Box<[f64]>, String> + Clone + Send + Sync + 'static {
    move |text| {
        let is_integer = |word: &str| !word.is_empty() && word.bytes().all(|b| b.is_ascii_digit());
        match text.split_once(',') {
            // `0,1` is a list: both ends of the usual range.
            Some((before_comma, after_comma))
                if is_integer(before_comma)
                    && is_integer(after_comma.trim_end_matches('%'))
                    && text != "0,1" =>
            {
                Err(format!(
                    "the comma is ambiguous; write {before_comma}.{after_comma} for one number, or {before_comma}.0,{after_comma} for two"
                ))
            }
            _ => list(parse_item)(text),
        }
    }
}

/// A number of bytes, such as `65536` or `64KiB`, within a range.
pub fn size<T>(
    range: RangeInclusive<u64>,
) -> impl Fn(&str) -> Result<T, String> + Clone + Send + Sync + 'static
where
    T: TryFrom<u64>,
{
    move |text| check_range(quantity::size(text).map_err(error_message)?, &range, " bytes")
}

fn check_range<T: TryFrom<u64>>(
    value: u64,
    range: &RangeInclusive<u64>,
    unit: &str,
) -> Result<T, String> {
    let converted_value = range.contains(&value).then(|| T::try_from(value).ok());
    converted_value.flatten().ok_or_else(|| {
        format!("{value}{unit} is not between {} and {}", range.start(), range.end())
    })
}

/// Seconds as a plain number, fractions allowed, or a time with its unit.
fn parse_seconds(text: &str) -> Result<f64, String> {
    let seconds = match f64::from_str(text) {
        Ok(seconds) => seconds,
        Err(_) => quantity::duration(text).map_err(error_message)?.as_secs_f64(),
    };
    if !seconds.is_finite() || !(0.0..=86_400.0).contains(&seconds) {
        return Err("must be between 0 and 86400 seconds".to_owned());
    }
    Ok(seconds)
}

/// Seconds, zero included.
pub fn seconds_or_none(text: &str) -> Result<f64, String> {
    parse_seconds(text)
}

/// Seconds, more than zero.
pub fn some_seconds(text: &str) -> Result<f64, String> {
    match parse_seconds(text)? {
        0.0 => Err("must be more than 0 seconds".to_owned()),
        nonzero => Ok(nonzero),
    }
}

/// Milliseconds as a plain number, or a duration with its unit; from 1 ms to one hour.
pub fn milliseconds(text: &str) -> Result<u64, String> {
    let ms = match u64::from_str(text) {
        Ok(ms) => ms,
        Err(_) => {
            let duration = quantity::duration(text).map_err(error_message)?;
            match duration.subsec_nanos() % 1_000_000 {
                0 => u64::try_from(duration.as_millis()).unwrap_or(u64::MAX),
                _ => return Err("must be a whole number of milliseconds".to_owned()),
            }
        }
    };
    check_range(ms, &(1..=3_600_000), " ms")
}

/// A number of days, such as `90` or `90d`; from one day to ten years.
pub fn days(text: &str) -> Result<u32, String> {
    let number_text = text.trim().trim_end_matches("days").trim_end_matches('d');
    check_range(quantity::count(number_text).map_err(error_message)?, &(1..=3650), " days")
}

/// A positive duration with its unit.
pub fn span(text: &str) -> Result<Duration, String> {
    match quantity::duration(text).map_err(error_message)? {
        Duration::ZERO => {
            Err("the duration must be more than zero, such as 500ms or 2s".to_owned())
        }
        span => Ok(span),
    }
}

/// Operations per second, such as `5000`, `5k` or `5k/s`.
pub fn rate(text: &str) -> Result<f64, String> {
    let rate = match f64::from_str(text) {
        Ok(rate) => rate,
        Err(_) => quantity::count(text.trim_end_matches("/s").trim_end_matches("ops"))
            .map_err(error_message)? as f64,
    };
    match rate.is_finite() && rate > 0.0 {
        true => Ok(rate),
        false => Err("must be more than 0 operations per second".to_owned()),
    }
}

/// A plain number or a percentage. `full_scale` is the value that `100%` stands for.
fn parse_number_or_percent(text: &str, full_scale: f64) -> Result<f64, String> {
    // Divide instead of multiplying: in floating point, 95 times 0.01 is not 0.95.
    let (number_text, divisor) = match text.trim().strip_suffix('%') {
        Some(number_text) => (number_text.trim_end(), 100.0 / full_scale),
        None => (text.trim(), 1.0),
    };
    match f64::from_str(number_text) {
        Ok(number) => Ok(number / divisor),
        Err(_) if number_text.contains(',') => {
            Err(format!("not a number; write {}", text.replace(',', ".")))
        }
        Err(_) => Err("not a number".to_owned()),
    }
}

/// A fraction, such as `0.95` or `95%`.
pub fn share(text: &str) -> Result<f64, String> {
    match parse_number_or_percent(text, 1.0)? {
        share if (0.0..=1.0).contains(&share) => Ok(share),
        _ if text.contains('%') => Err("must be between 0% and 100%".to_owned()),
        _ => Err(format!("must be between 0 and 1; for a percentage write `{text}%`")),
    }
}

/// A percentage, possibly above 100; the `%` sign is optional.
pub fn percent(text: &str) -> Result<f64, String> {
    match parse_number_or_percent(text, 100.0)? {
        percent if percent.is_finite() && percent >= 0.0 => Ok(percent),
        _ => Err("must be a percentage of 0 or more".to_owned()),
    }
}

/// The exponent of a Zipf distribution.
pub fn zipf(text: &str) -> Result<f64, String> {
    match f64::from_str(text) {
        Ok(theta) if (0.0..=10.0).contains(&theta) => Ok(theta),
        Ok(_) => Err("theta must be between 0 (uniform) and 10".to_owned()),
        Err(_) => Err("not a number".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_outside_their_range_are_rejected() {
        for (parse, invalid_texts) in [
            (seconds_or_none as fn(&str) -> Result<f64, String>, ["-1", "1e9", "NaN", "x"]),
            (some_seconds, ["0", "-0", "inf", ""]),
            (rate, ["0", "-3", "inf", "many"]),
            (share, ["-0.1", "1.1", "NaN", "half"]),
            (percent, ["-5", "-5%", "inf", "much"]),
            (zipf, ["-1", "11", "NaN", "steep"]),
        ] {
            for text in invalid_texts {
                assert!(parse(text).is_err(), "{text}");
            }
        }
        assert!(count::<u32>(1..=9)("10").is_err() && size::<u32>(16..=99)("15").is_err());
        assert!(milliseconds("0").is_err() && milliseconds("1500us").is_err());
    }

    #[test]
    fn a_list_is_not_confused_with_thousands_or_a_decimal_comma() {
        let (parse_keys, parse_skews) = (list(count::<u64>(1..=1 << 30)), fractions(zipf));
        assert_eq!(parse_keys("1, 10k"), Ok([1, 10_000].into()));
        assert_eq!(parse_skews("0,0.99"), Ok([0.0, 0.99].into()));
        assert_eq!(fractions(share)("0,1"), Ok([0.0, 1.0].into()));
        assert_eq!(fractions(share)("0%,50%"), Ok([0.0, 0.5].into()));
        assert!(parse_keys("10,000").is_err_and(|message| message.contains("write 10000")));
        assert!(parse_skews("0,9").is_err_and(|message| message.contains("write 0.9")));
        assert!(parse_keys("1000,1k").is_err() && parse_keys("1,").is_err());
    }

    #[test]
    fn plain_numbers_have_the_documented_unit_and_others_their_own() {
        assert_eq!(some_seconds("0.5"), some_seconds("500ms"));
        assert_eq!(seconds_or_none("0"), Ok(0.0));
        assert_eq!((milliseconds("3000"), milliseconds("3s")), (Ok(3000), Ok(3000)));
        assert_eq!((rate("5000"), rate("5k/s")), (Ok(5000.0), Ok(5000.0)));
        assert_eq!((share("0.25"), share("25%")), (Ok(0.25), Ok(0.25)));
        assert_eq!((percent("5"), percent("5 %")), (Ok(5.0), Ok(5.0)));
        assert_eq!(count::<u64>(1..=100_000)("10k"), Ok(10_000));
        assert_eq!(size::<u32>(16..=100_000)("64KiB"), Ok(65_536));
    }
}
