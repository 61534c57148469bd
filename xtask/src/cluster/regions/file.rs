//! The regions file: round-trip times in milliseconds, as a matrix or as one pair of regions per
//! line, in CSV or in Markdown tables.
//!
//! ```text
//! ,frankfurt,virginia,tokyo
//! frankfurt,0,90,225
//! virginia,90,0,150
//! tokyo,225,150,0
//! ```

use super::{
    number::{is_blank, is_number},
    position_ignoring_case,
    table::{Cell, Table},
};
use consensus_core::text;

/// Candidates for the separator of cells. The comma is last because it also occurs in numbers.
const SEPARATORS: [u8; 4] = *b";\t|,";
/// The maximum number of title rows above the header.
const TITLE_ROWS_MAX: usize = 20;
/// Words in the heading of a column that does not hold milliseconds.
const OTHER_UNITS: [&str; 9] =
    ["s", "sec", "seconds", "us", "µs", "usec", "microseconds", "ns", "nanoseconds"];

/// A row that is not empty.
struct Row {
    line: u64,
    /// Without surrounding white space, and without the empty cells at the end of the row.
    cells: Vec<String>,
}

/// One table of a file.
enum Block {
    /// The names of the columns, and the rows below them.
    Matrix(Vec<String>, Vec<Row>),
    /// Rows of two names and a time, after an optional header.
    Pairs(Vec<Row>),
}

/// Parses the content of a regions file.
///
/// # Errors
/// A message that names the cause and the remedy.
pub(super) fn parse(bytes: &[u8]) -> Result<Table, String> {
    if bytes.starts_with(b"PK\x03\x04") {
        return Err("this is a workbook, not text; save the sheet as CSV".to_owned());
    }
    let text = text::decode(bytes).map_err(|error| error.to_string())?;
    let text = text::visible(&text);
    let mut blocks = markdown_blocks(&text);
    if blocks.is_empty() {
        let tables = SEPARATORS.iter().map(|separator| csv_rows(&text, *separator));
        let aligned_pairs = Some(aligned_rows(&text)).filter(|rows| are_pairs(rows));
        blocks.extend(tables.chain(aligned_pairs).find_map(parse_block));
    }
    if blocks.is_empty() {
        return Err(
            "found no matrix, as in `,paris,tokyo` above `paris,0,220`, and no pairs, as in \
             `paris,tokyo,220`"
                .to_owned(),
        );
    }
    let mut table = Table::default();
    // The columns of all tables come first, because their order is the default order of the nodes.
    for block in &blocks {
        if let Block::Matrix(names, _) = block {
            add_columns(&mut table, names)?;
        }
    }
    for block in &blocks {
        match block {
            Block::Matrix(names, body) => add_matrix(&mut table, names, body)?,
            Block::Pairs(rows) => add_pairs(&mut table, rows)?,
        }
    }
    Ok(table)
}

fn parse_block(rows: Vec<Row>) -> Option<Block> {
    match are_pairs(&rows) {
        true => Some(Block::Pairs(rows)),
        false => split_header(rows).map(|(names, body)| Block::Matrix(names, body)),
    }
}

/// The tables of a Markdown page that hold round-trip times. A wide matrix may be split into
/// several tables with some of the columns each.
fn markdown_blocks(text: &str) -> Vec<Block> {
    let lines: Vec<(u64, &str)> = (1..).zip(text.lines()).collect();
    let parse_row = |(line, text): &(u64, &str)| {
        let cells = text.trim().strip_prefix('|').unwrap_or(text).split('|');
        let cells = cells.map(|cell| cell.trim().trim_matches(['*', '`']).to_owned());
        let mut cells: Vec<_> = cells.collect();
        while cells.pop_if(|cell| cell.is_empty()).is_some() {}
        Row { line: *line, cells }
    };
    let tables = lines.split(|(_, text)| !text.contains('|'));
    let blocks = tables.filter_map(|lines| {
        let [header, (_, separator_row), body @ ..] = lines else {
            return None;
        };
        if !separator_row.contains('-')
            || !separator_row.trim().chars().all(|character| "|-: ".contains(character))
        {
            return None;
        }
        let mut rows: Vec<_> = [header].into_iter().chain(body).map(parse_row).collect();
        if are_pairs(&rows) {
            return Some(Block::Pairs(rows));
        }
        let names = rows.remove(0).cells.get(1..)?.to_vec();
        let mut labels = rows.iter().filter_map(|row| row.cells.first());
        let is_matrix = labels.any(|label| position_ignoring_case(&names, label).is_some());
        is_matrix.then_some(Block::Matrix(names, rows))
    });
    blocks.collect()
}

/// The rows of a text whose cells are separated by white space.
fn aligned_rows(text: &str) -> Vec<Row> {
    let parse_row = |(line, text): (u64, &str)| {
        let words = text.split_whitespace();
        let words = words.take_while(|word| !word.starts_with('#'));
        let cells = words.filter(|word| *word != "ms").map(str::to_owned);
        Row { line, cells: cells.collect() }
    };
    (1..).zip(text.lines()).map(parse_row).collect()
}

/// Whether every row with a time in its third cell starts with two names. In a matrix, the second
/// cell is a time or blank.
fn are_pairs(rows: &[Row]) -> bool {
    let is_name = |cell: &String| !is_blank(cell) && !is_number(cell);
    let mut rows_with_time = rows.iter().filter(|row| has_time(row)).peekable();
    rows_with_time.peek().is_some() && rows_with_time.all(|row| row.cells[..2].iter().all(is_name))
}

fn has_time(row: &Row) -> bool {
    row.cells.get(2).is_some_and(|cell| is_number(cell))
}

fn add_pairs(table: &mut Table, rows: &[Row]) -> Result<(), String> {
    let (titles, body) = rows.split_at(rows.iter().position(has_time).unwrap_or(0));
    if let Some(heading) = titles.last().and_then(|row| row.cells.get(2)) {
        let mut words = heading.split(|character: char| !character.is_alphabetic());
        if words.any(|word| OTHER_UNITS.contains(&word.to_lowercase().as_str())) {
            return Err(format!("`{heading}` is not in milliseconds; convert the times"));
        }
    }
    for Row { line, cells } in body {
        match &cells[..] {
            [from, to, time] => {
                let (from, to) = (table.intern(from), table.intern(to));
                add_cell(table, *line, from, to, time);
            }
            // A note, or a pair without a time.
            [] | [_] | [_, _] => {}
            _ => {
                return Err(format!(
                    "line {line}: {} cells instead of two regions and one time; remove the other \
                     columns, and write decimals with a point",
                    cells.len()
                ));
            }
        }
    }
    Ok(())
}

fn add_cell(table: &mut Table, line: u64, from: usize, to: usize, text: &str) {
    if !is_blank(text) {
        let text = text.to_owned();
        table.cells.push(Cell { line, from, to, text });
    }
}

fn add_columns(table: &mut Table, names: &[String]) -> Result<(), String> {
    for (index, name) in names.iter().enumerate() {
        if name.is_empty() {
            return Err(format!("region {} has no name in the first row", index + 1));
        }
        if position_ignoring_case(names, name) != Some(index) {
            return Err(format!("the first row names `{name}` twice"));
        }
        table.intern(name);
    }
    Ok(())
}

/// The rows of a text that are not empty.
fn csv_rows(text: &str, separator: u8) -> Vec<Row> {
    let mut reader = csv::ReaderBuilder::new();
    reader.delimiter(separator).has_headers(false).flexible(true);
    let mut rows = Vec::new();
    // Reading cannot fail: the input is valid UTF-8 in memory, and rows may differ in length.
    for record in reader.from_reader(text.as_bytes()).records().flatten() {
        let normalize_cell = |cell: &str| {
            // A quote after a space, as in `a, "b"`, is part of the cell for the CSV reader.
            let cell = cell.trim();
            let unquoted = cell.strip_prefix('"').and_then(|c| c.strip_suffix('"'));
            let words = unquoted.unwrap_or(cell).split_whitespace();
            words.collect::<Vec<_>>().join(" ")
        };
        let mut cells: Vec<_> = record.iter().map(normalize_cell).collect();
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
    let mut pairs = candidates.flat_map(|(index, header_row)| {
        rows[index + 1..].iter().map(move |body_row| (index, header_row, body_row))
    });
    let (header_index, label_column, names) = pairs.find_map(|(index, header_row, body_row)| {
        let label_column = body_row.cells.iter().position(|cell| !cell.is_empty())?;
        let label = &body_row.cells[label_column];
        // R omits the corner cell.
        let lacks_corner =
            header_row.cells[0] == *label && body_row.cells.len() == header_row.cells.len() + 1;
        let names = header_row.cells.get(if lacks_corner { 0 } else { label_column + 1 }..)?;
        // A symmetric matrix without names would match too, with its times as the names.
        let is_data = is_number(&header_row.cells[label_column]);
        let is_header =
            !is_data && names.len() >= 2 && position_ignoring_case(names, label).is_some();
        is_header.then(|| (index, label_column, names.to_vec()))
    })?;
    let mut body = rows.split_off(header_index + 1);
    for row in &mut body {
        row.cells.drain(..label_column.min(row.cells.len()));
    }
    Some((names, body))
}

fn add_matrix(table: &mut Table, names: &[String], body: &[Row]) -> Result<(), String> {
    let columns: Vec<_> = names.iter().map(|name| table.intern(name)).collect();
    let mut seen_regions = Vec::new();
    for Row { line, cells: row } in body {
        // A row without values is a note, or the empty end of half a matrix.
        let Some((label, values)) = row.split_first().filter(|(_, rest)| !rest.is_empty()) else {
            continue;
        };
        if values.iter().all(|unit| unit.trim_matches(['(', ')', '[', ']']) == "ms") {
            continue;
        }
        if label.is_empty() {
            return Err(format!("line {line}: the first column names no region"));
        }
        let known_region_count = table.names.len();
        let from = table.intern(label);
        if from == known_region_count {
            table.row_without_column.get_or_insert((*line, from));
        }
        if seen_regions.contains(&from) {
            return Err(format!("line {line}: `{label}` has a row already"));
        }
        seen_regions.push(from);
        if values.len() > names.len() {
            return Err(format!(
                "line {line}: {} values for {} regions; if commas separate the cells, write \
                 decimals with a point",
                values.len(),
                names.len()
            ));
        }
        for (to, text) in columns.iter().zip(values) {
            add_cell(table, *line, from, *to, text);
        }
    }
    Ok(())
}
