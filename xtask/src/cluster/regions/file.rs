//! The regions file: a matrix of round-trip times in milliseconds, as a spreadsheet saves it.
//!
//! ```text
//! ,frankfurt,virginia,tokyo
//! frankfurt,0,90,225
//! virginia,90,0,150
//! tokyo,225,150,0
//! ```

use super::{Regions, position};
use consensus_core::text;
use std::time::Duration;

/// Candidates for the separator of cells. The comma is last because it also occurs in numbers.
const SEPARATORS: [u8; 4] = *b";\t|,";
/// The maximum number of title rows above the header.
const TITLE_ROWS_MAX: usize = 20;
/// Cells that stand for no value, in lower case.
const BLANKS: [&str; 8] = ["", "-", "–", "—", "x", "n/a", "na", "#n/a"];
/// A longer round trip is most likely in another unit.
const ROUND_TRIP_MAX_MS: f64 = 5_000.0;
/// The two directions between two regions may differ by this factor, plus [`ASYMMETRY_MS`].
const ASYMMETRY_FACTOR: f64 = 1.5;
const ASYMMETRY_MS: f64 = 5.0;

/// A row that is not empty.
struct Row {
    line: u64,
    /// Without surrounding white space, and without the empty cells at the end of the row.
    cells: Vec<String>,
}

/// A cell of the matrix that has a value.
struct Cell<'a> {
    line: u64,
    from: usize,
    to: usize,
    text: &'a str,
}

/// Parses the content of a regions file.
///
/// # Errors
/// A message that names the cause and the remedy.
pub(super) fn parse(bytes: &[u8]) -> Result<Regions, String> {
    if bytes.starts_with(b"PK\x03\x04") {
        return Err("this is a workbook, not text; save the sheet as CSV".to_owned());
    }
    let text = text::decode(bytes).map_err(|error| error.to_string())?;
    let text = text::visible(&text);
    let mut tables = SEPARATORS.iter().map(|separator| rows(&text, *separator));
    let Some((names, body)) = tables.find_map(split_header) else {
        return Err(
            "found no matrix: the first row and the first column must name the same regions, at \
             least two, as in `,paris,tokyo` above `paris,0,220`"
                .to_owned(),
        );
    };
    for (index, name) in names.iter().enumerate() {
        if name.is_empty() {
            return Err(format!("region {} has no name in the first row", index + 1));
        }
        if position(&names, name) != Some(index) {
            return Err(format!("the first row names `{name}` twice"));
        }
    }
    let cells = cells(&names, &body)?;
    let mut given = vec![vec![None; names.len()]; names.len()];
    for cell in &cells {
        let ms = milliseconds(cell.text, &cells).map_err(|why| {
            let (line, from, to) = (cell.line, &names[cell.from], &names[cell.to]);
            format!("line {line}, {from} to {to}: `{}` {why}", cell.text)
        })?;
        given[cell.from][cell.to] = Some(ms);
    }
    let round_trips = symmetric(&names, &given)?;
    Ok(Regions { names, round_trips })
}

/// The rows of a text that are not empty.
fn rows(text: &str, separator: u8) -> Vec<Row> {
    let mut reader = csv::ReaderBuilder::new();
    reader
        .delimiter(separator)
        .has_headers(false)
        .flexible(true);
    let mut rows = Vec::new();
    // Reading cannot fail: the input is valid UTF-8 in memory, and rows may differ in length.
    for record in reader.from_reader(text.as_bytes()).records().flatten() {
        let tidy = |cell: &str| {
            // A quote after a space, as in `a, "b"`, is part of the cell for the CSV reader.
            let cell = cell.trim();
            let unquoted = cell.strip_prefix('"').and_then(|c| c.strip_suffix('"'));
            let words = unquoted.unwrap_or(cell).split_whitespace();
            words.collect::<Vec<_>>().join(" ")
        };
        let mut cells: Vec<_> = record.iter().map(tidy).collect();
        while cells.pop_if(|cell| cell.is_empty()).is_some() {}
        if !cells.is_empty() {
            // The reader's position is before the empty lines that precede the record.
            let (line, byte) = record.position().map_or((1, 0), |p| (p.line(), p.byte()));
            let rest = text.bytes().skip(byte as usize);
            let line = line + rest.take_while(|byte| *byte == b'\n').count() as u64;
            rows.push(Row { line, cells });
        }
    }
    rows
}

/// Finds the header: the first row that has a row for one of its names below it. Rows above it are
/// titles. Returns the names, and the rows below without the columns left of the matrix.
fn split_header(mut rows: Vec<Row>) -> Option<(Vec<String>, Vec<Row>)> {
    let candidates = rows.iter().enumerate().take(TITLE_ROWS_MAX + 1);
    let mut pairs = candidates.flat_map(|(at, a)| rows[at + 1..].iter().map(move |b| (at, a, b)));
    let (header, margin, names) = pairs.find_map(|(at, a, b)| {
        let margin = b.cells.iter().position(|cell| !cell.is_empty())?;
        let label = &b.cells[margin];
        // R omits the corner cell.
        let lacks_corner = a.cells[0] == *label && b.cells.len() == a.cells.len() + 1;
        let names = a.cells.get(if lacks_corner { 0 } else { margin + 1 }..)?;
        // A symmetric matrix without names would match too, with its times as the names.
        let is_data = digits(&a.cells[margin])
            .replace(',', ".")
            .parse::<f64>()
            .is_ok();
        let is_header = !is_data && names.len() >= 2 && position(names, label).is_some();
        is_header.then(|| (at, margin, names.to_vec()))
    })?;
    let mut body = rows.split_off(header + 1);
    for row in &mut body {
        row.cells.drain(..margin.min(row.cells.len()));
    }
    Some((names, body))
}

/// The cells that have a value.
fn cells<'a>(names: &[String], body: &'a [Row]) -> Result<Vec<Cell<'a>>, String> {
    let (mut cells, mut seen) = (Vec::new(), Vec::new());
    for Row { line, cells: row } in body {
        // A row without values is a note, or the empty end of half a matrix.
        let Some((label, values)) = row.split_first().filter(|(_, rest)| !rest.is_empty()) else {
            continue;
        };
        if values
            .iter()
            .all(|unit| unit.trim_matches(['(', ')', '[', ']']) == "ms")
        {
            continue;
        }
        if label.is_empty() {
            return Err(format!("line {line}: the first column names no region"));
        }
        let from = position(names, label).ok_or_else(|| {
            let names = names.join(", ");
            format!("line {line}: `{label}` is not one of the regions in the first row: {names}")
        })?;
        if seen.contains(&from) {
            return Err(format!("line {line}: `{label}` has a row already"));
        }
        seen.push(from);
        if values.len() > names.len() {
            return Err(format!(
                "line {line}: {} values for {} regions; if commas separate the cells, write \
                 decimals with a point",
                values.len(),
                names.len()
            ));
        }
        for (to, text) in values.iter().enumerate() {
            if !BLANKS.contains(&text.to_lowercase().as_str()) {
                let line = *line;
                cells.push(Cell {
                    line,
                    from,
                    to,
                    text,
                });
            }
        }
    }
    Ok(cells)
}

/// A cell without its unit, and without spaces and apostrophes between thousands.
fn digits(cell: &str) -> String {
    let cell = cell.to_lowercase().replace([' ', '\'', '’'], "");
    cell.strip_suffix("ms").unwrap_or(&cell).to_owned()
}

/// The point or comma in a number such as `1.234`, where it may also separate thousands.
fn ambiguous_mark(number: &str) -> Option<char> {
    let mark = number.chars().find(|letter| ".,".contains(*letter))?;
    let (whole, fraction) = number.split_once(mark)?;
    let grouped: f64 = format!("{whole}{fraction}").parse().ok()?;
    let is_plausible = (1_000.0..=ROUND_TRIP_MAX_MS).contains(&grouped);
    (fraction.len() == 3 && is_plausible).then_some(mark)
}

/// The value of a cell. The other cells show which mark is the decimal one.
fn milliseconds(cell: &str, all: &[Cell<'_>]) -> Result<f64, String> {
    let mut number = digits(cell);
    if let Some(mark) = ambiguous_mark(&number) {
        let mut others = all.iter().map(|cell| digits(cell.text));
        let decimal_mark = |other: &str| other.chars().rfind(|letter| ".,".contains(*letter));
        if !others
            .any(|other| decimal_mark(&other) == Some(mark) && ambiguous_mark(&other).is_none())
        {
            return Err(format!(
                "is ambiguous; write {} for thousands, or {number}0 for a fraction",
                number.replace(mark, "")
            ));
        }
    }
    if let Some((point, comma)) = number.rfind('.').zip(number.rfind(',')) {
        number = number.replace(if point < comma { '.' } else { ',' }, "");
    }
    match number.replace(',', ".").parse() {
        Ok(ms) if (0.0..=ROUND_TRIP_MAX_MS).contains(&ms) => Ok(ms),
        _ => Err(format!(
            "is not a number of milliseconds between 0 and {ROUND_TRIP_MAX_MS}"
        )),
    }
}

/// Completes half a matrix, and averages the two directions of a whole one.
fn symmetric(names: &[String], given: &[Vec<Option<f64>>]) -> Result<Vec<Vec<Duration>>, String> {
    let between = |a: usize, b: usize| {
        let (from, to) = (&names[a], &names[b]);
        let ms = match (given[a][b], given[b][a]) {
            (None, None) if a == b => 0.0,
            (None, None) => {
                return Err(format!(
                    "the round-trip time between {from} and {to} is missing"
                ));
            }
            // Some programs fill the unused half with zeros.
            (Some(ms), None | Some(0.0)) | (None | Some(0.0), Some(ms)) => ms,
            (Some(x), Some(y)) if x.max(y) > x.min(y) * ASYMMETRY_FACTOR + ASYMMETRY_MS => {
                return Err(format!(
                    "{from} to {to} is {x} ms, but {to} to {from} is {y} ms; a round trip takes \
                     about as long from either end, so correct one of them"
                ));
            }
            (Some(x), Some(y)) => f64::midpoint(x, y),
        };
        Ok(Duration::from_micros((ms * 1_000.0).round() as u64))
    };
    let all = || 0..names.len();
    all()
        .map(|a| all().map(|b| between(a, b)).collect())
        .collect()
}
