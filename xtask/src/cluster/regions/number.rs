//! The numbers of a regions file, in the notations of different locales.

/// Cells that stand for no value, in lower case.
const BLANKS: [&str; 8] = ["", "-", "–", "—", "x", "n/a", "na", "#n/a"];
/// A longer round trip is most likely in another unit.
const ROUND_TRIP_MAX_MS: f64 = 5_000.0;

/// Whether a cell stands for no value.
pub(super) fn is_blank(cell: &str) -> bool {
    BLANKS.contains(&cell.to_lowercase().as_str())
}

/// Whether a cell holds a number rather than a name.
pub(super) fn is_number(cell: &str) -> bool {
    strip_unit_and_spacing(cell).replace(',', ".").parse::<f64>().is_ok()
}

/// A cell without its unit, and without spaces and apostrophes between thousands.
fn strip_unit_and_spacing(cell: &str) -> String {
    let cell = cell.to_lowercase().replace([' ', '\'', '’'], "");
    cell.strip_suffix("ms").unwrap_or(&cell).to_owned()
}

/// The point or comma in a number such as `1.234`, where it may also separate thousands.
fn ambiguous_separator(number: &str) -> Option<char> {
    let separator = number.chars().find(|character| ".,".contains(*character))?;
    let (integer_part, fraction) = number.split_once(separator)?;
    let value_if_thousands: f64 = format!("{integer_part}{fraction}").parse().ok()?;
    let is_plausible = (1_000.0..=ROUND_TRIP_MAX_MS).contains(&value_if_thousands);
    (fraction.len() == 3 && is_plausible).then_some(separator)
}

/// The value of a cell. The other cells show which mark is the decimal one.
pub(super) fn parse_milliseconds<'a>(
    cell: &str,
    all_cells: impl Iterator<Item = &'a str>,
) -> Result<f64, String> {
    let mut number = strip_unit_and_spacing(cell);
    if let Some(separator) = ambiguous_separator(&number) {
        let mut other_numbers = all_cells.map(strip_unit_and_spacing);
        let decimal_mark = |other: &str| other.chars().rfind(|character| ".,".contains(*character));
        if !other_numbers.any(|other| {
            decimal_mark(&other) == Some(separator) && ambiguous_separator(&other).is_none()
        }) {
            return Err(format!(
                "is ambiguous; write {} for thousands, or {number}0 for a fraction",
                number.replace(separator, "")
            ));
        }
    }
    if let Some((point_index, comma_index)) = number.rfind('.').zip(number.rfind(',')) {
        number = number.replace(if point_index < comma_index { '.' } else { ',' }, "");
    }
    match number.replace(',', ".").parse() {
        Ok(ms) if (0.0..=ROUND_TRIP_MAX_MS).contains(&ms) => Ok(ms),
        _ => Err(format!("is not a number of milliseconds between 0 and {ROUND_TRIP_MAX_MS}")),
    }
}
