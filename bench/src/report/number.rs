//! Human-readable numbers for tables, charts and pages. A value that was not measured is shown as a
//! dash.

/// Placeholder for a number that was not measured.
const UNKNOWN: &str = "–";

/// Formats a number with `decimal_places` decimal places.
pub(super) fn decimals(number: f64, decimal_places: usize) -> String {
    match number.is_nan() {
        true => UNKNOWN.to_owned(),
        false => format!("{number:.decimal_places$}"),
    }
}

/// Formats a number with thousands separators: 1 234 567.
pub(super) fn format_thousands(number: f64) -> String {
    if number.is_nan() {
        return UNKNOWN.to_owned();
    }
    let digits = format!("{:.0}", number.abs());
    let mut text = String::new();
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            text.push(' ');
        }
        text.push(digit);
    }
    if number <= -0.5 { format!("-{text}") } else { text }
}

/// Operations per second. A low rate keeps a decimal, so that some progress never shows as none.
pub(super) fn format_rate(per_second: f64) -> String {
    match per_second < 10.0 && per_second.fract() > 0.0 {
        true => decimals(per_second.max(0.1), 1),
        false => format_thousands(per_second),
    }
}

/// Rounds to two significant digits, for a figure that varies by a tenth between runs.
pub(super) fn two_digits(number: f64) -> f64 {
    format!("{number:.1e}").parse().unwrap_or(number)
}

/// The ratio of two such figures in percent, in steps that grow with it: `14 %`, `35 %`, `110 %`.
pub(super) fn rough_percent(share: f64) -> String {
    let step = match share {
        ..0.2 => return percent(share),
        ..0.9 => 0.05,
        _ => 0.1,
    };
    format!("{:.0} %", (share / step).round() * step * 100.0)
}

/// Formats a duration: `574 µs`, `2.10 ms`, `1.00 s`.
pub(super) fn micros(microseconds: f64) -> String {
    match microseconds {
        microseconds if microseconds.is_nan() => UNKNOWN.to_owned(),
        microseconds if microseconds < 1_000.0 => format!("{microseconds:.0} µs"),
        microseconds if microseconds < 1_000_000.0 => format!("{:.2} ms", microseconds / 1_000.0),
        microseconds => format!("{:.2} s", microseconds / 1_000_000.0),
    }
}

/// A time without trailing zeros, for axes: `500 µs`, `2 ms`, `1.5 s`.
pub(super) fn short_time(microseconds: f64) -> String {
    let (value, unit) = match microseconds {
        microseconds if microseconds < 1_000.0 => (microseconds.round(), "µs"),
        microseconds if microseconds < 1_000_000.0 => (microseconds / 1_000.0, "ms"),
        microseconds => (microseconds / 1_000_000.0, "s"),
    };
    format!("{} {unit}", (value * 100.0).round() / 100.0)
}

/// A share in percent. Only zero and one are shown as `0 %` and `100 %`.
pub(super) fn percent(share: f64) -> String {
    match share * 100.0 {
        percent if percent > 0.0 && percent < 0.1 => "under 0.1 %".to_owned(),
        percent if percent > 99.9 && percent < 100.0 => "over 99.9 %".to_owned(),
        percent if (percent > 0.0 && percent < 1.0) || (percent > 99.0 && percent < 100.0) => {
            format!("{percent:.1} %")
        }
        percent => format!("{percent:.0} %"),
    }
}

/// A ratio: `1.08×`, `4.1×`, `280×`.
pub(super) fn format_factor(ratio: f64) -> String {
    match ratio {
        ratio if ratio < 2.0 => format!("{ratio:.2}×"),
        ratio if ratio < 10.0 => format!("{ratio:.1}×"),
        ratio => format!("{}×", format_thousands(ratio)),
    }
}

/// `1 key`, `10 000 keys`.
pub(super) fn count_with_noun(count: f64, noun: &str) -> String {
    let plural = if count == 1.0 { "" } else { "s" };
    format!("{} {noun}{plural}", format_thousands(count))
}

/// `a`, `a and b`, `a, b and c`.
pub(super) fn join_with_and(items: &[String]) -> String {
    match items {
        [leading_items @ .., last] if !leading_items.is_empty() => {
            format!("{} and {last}", leading_items.join(", "))
        }
        _ => items.concat(),
    }
}

/// A value with its confidence interval: `1 200 [1 100, 1 250]`.
pub(super) fn with_range(value: f64, low: f64, high: f64) -> String {
    format!("{} [{}, {}]", format_rate(value), format_rate(low), format_rate(high))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_human_readable() {
        assert_eq!(format_thousands(0.0), "0");
        assert_eq!(format_thousands(999.6), "1 000");
        assert_eq!(format_thousands(1_234_567.0), "1 234 567");
        assert_eq!(format_thousands(-1_000.0), "-1 000");
        assert_eq!(micros(574.0), "574 µs");
        for unknown in [format_thousands(f64::NAN), micros(f64::NAN), decimals(f64::NAN, 2)] {
            assert_eq!(unknown, "–");
        }
        assert_eq!(micros(2_100.0), "2.10 ms");
        assert_eq!(micros(1_000_000.0), "1.00 s");
        assert_eq!(with_range(1_200.0, 1_100.0, 1_250.0), "1 200 [1 100, 1 250]");
    }

    #[test]
    fn noisy_figures_lose_their_last_digits() {
        assert_eq!(format_rate(two_digits(114_680.0)), "110 000");
        assert_eq!(short_time(two_digits(1_614.0)), "1.6 ms");
        assert_eq!(short_time(two_digits(997.0)), "1 ms");
        let shares = [0.0, 0.14, 0.31, 0.97, 1.04].map(rough_percent);
        assert_eq!(shares, ["0 %", "14 %", "30 %", "100 %", "100 %"]);
    }
}
