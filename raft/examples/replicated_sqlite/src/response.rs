//! The response to a text: `+` and its rows, or `-` and the reason for its rejection.

use rusqlite::{Row, types::ValueRef};
use std::fmt::Write as _;

/// Most bytes of rows in a response. Equal on all replicas, because a command with more fails.
pub const ROWS_BYTES_MAX: usize = 1 << 20;

/// Appends a row as one line, with tabs between its values. Returns false if the rows exceed
/// [`ROWS_BYTES_MAX`].
pub fn append(rows: &mut String, row: &Row<'_>) -> rusqlite::Result<bool> {
    for column in 0..row.as_ref().column_count() {
        if column > 0 {
            rows.push('\t');
        }
        let value = row.get_ref(column)?;
        if rows.len() + value.as_bytes().map_or(0, <[u8]>::len) > ROWS_BYTES_MAX {
            return Ok(false);
        }
        // Writing into a `String` cannot fail.
        let _ = match value {
            ValueRef::Null => write!(rows, "NULL"),
            ValueRef::Integer(number) => write!(rows, "{number}"),
            ValueRef::Real(number) => write!(rows, "{number}"),
            ValueRef::Text(text) => write!(rows, "{}", String::from_utf8_lossy(text)),
            ValueRef::Blob(bytes) => write!(rows, "{}", bytes.escape_ascii()),
        };
    }
    rows.push('\n');
    Ok(true)
}

/// The final newline is left out, unless the last line is empty: one empty row must differ from
/// no rows.
pub fn encode(outcome: Result<String, String>) -> Vec<u8> {
    match outcome {
        Ok(rows) => match rows.strip_suffix('\n') {
            Some(trimmed_rows) if !trimmed_rows.is_empty() && !trimmed_rows.ends_with('\n') => {
                format!("+{trimmed_rows}")
            }
            _ => format!("+{rows}"),
        },
        Err(reason) => format!("-{reason}"),
    }
    .into_bytes()
}

/// The rows, each with its newline, or the reason for the rejection.
pub fn decode(response: &[u8]) -> Result<String, String> {
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    match response.split_first() {
        Some((b'+', rows @ ([] | [.., b'\n']))) => Ok(text(rows)),
        Some((b'+', rows)) => Ok(text(rows) + "\n"),
        Some((_, reason)) => Err(text(reason)),
        None => Err("the response is empty".into()),
    }
}
