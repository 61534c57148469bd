//! `json_group_array` and its relatives. SQLite's own versions compare their result with the length
//! limit only after the last row, so over an endless recursion they would take all memory.

use crate::builtin::{Output, error, evaluate, with_error_code};
use rusqlite::{
    Connection, Result, ffi,
    functions::{Aggregate, Context, FunctionFlags, SubType, WindowAggregate},
    types::ValueRef,
};
use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicI32, Ordering::Relaxed},
    },
};

/// Marks a text that a JSON function has returned, and that is therefore not quoted again.
const JSON_SUBTYPE: u32 = b'J' as u32;

/// Replaces the aggregates. `length_limit` follows the connection's length limit.
pub fn register(connection: &Connection, length_limit: &Arc<AtomicI32>) -> Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8
        | FunctionFlags::SQLITE_DETERMINISTIC
        | FunctionFlags::SQLITE_SUBTYPE
        | FunctionFlags::SQLITE_RESULT_SUBTYPE;
    for (prefix, is_binary) in [("json", false), ("jsonb", true)] {
        for (kind, argument_count, brackets) in [("array", 1, *b"[]"), ("object", 2, *b"{}")] {
            let group = JsonGroup { brackets, is_binary, length_limit: Arc::clone(length_limit) };
            let name = format!("{prefix}_group_{kind}");
            connection.create_window_function(name.as_str(), argument_count, flags, group)?;
        }
    }
    Ok(())
}

struct JsonGroup {
    brackets: [u8; 2],
    is_binary: bool,
    length_limit: Arc<AtomicI32>,
}

#[derive(Default)]
struct Members {
    /// Each member follows a comma.
    text: VecDeque<u8>,
    /// The bytes of each member, so that a window can remove the oldest.
    member_lengths: VecDeque<usize>,
}

/// An object omits a row whose label is NULL.
fn is_omitted(row: &Context<'_>) -> bool {
    row.len() == 2 && row.get_raw(0) == ValueRef::Null
}

impl Aggregate<Members, (Output, SubType)> for JsonGroup {
    fn init(&self, _: &mut Context<'_>) -> Result<Members> {
        Ok(Members::default())
    }

    fn step(&self, row: &mut Context<'_>, members: &mut Members) -> Result<()> {
        with_error_code(|| {
            if is_omitted(row) {
                return Ok(());
            }
            let arguments: Vec<_> = (0..row.len()).map(|position| row.get_raw(position)).collect();
            let value_position = row.len() - 1;
            let is_json = row.get_subtype(value_position) == JSON_SUBTYPE
                && matches!(arguments[value_position], ValueRef::Text(_));
            let label =
                if value_position == 1 { "json_quote(CAST(? AS TEXT)) || ':' ||" } else { "" };
            let value = if is_json { "?" } else { "json_quote(?)" };
            let Output::Text(member) = evaluate(&format!("',' || {label} {value}"), &arguments)?
            else {
                // No operand is NULL, unless SQLite could not allocate it.
                return Err(error(ffi::SQLITE_NOMEM));
            };
            if members.text.len() + member.len() > self.length_limit.load(Relaxed) as usize {
                return Err(error(ffi::SQLITE_TOOBIG));
            }
            members.member_lengths.push_back(member.len());
            members.text.extend(member);
            Ok(())
        })
    }

    fn finalize(
        &self,
        _: &mut Context<'_>,
        mut members: Option<Members>,
    ) -> Result<(Output, SubType)> {
        self.value(members.as_mut())
    }
}

impl WindowAggregate<Members, (Output, SubType)> for JsonGroup {
    fn value(&self, members: Option<&mut Members>) -> Result<(Output, SubType)> {
        let inner = members.and_then(|members| members.text.make_contiguous().get(1..));
        let (open, close) = self.brackets.split_at(1);
        let text = [open, inner.unwrap_or_default(), close].concat();
        with_error_code(|| match self.is_binary {
            true => Ok((evaluate("jsonb(?)", &[ValueRef::Text(&text)])?, None)),
            false => Ok((Output::Text(text), Some(JSON_SUBTYPE))),
        })
    }

    fn inverse(&self, row: &mut Context<'_>, members: &mut Members) -> Result<()> {
        with_error_code(|| {
            if !is_omitted(row)
                && let Some(size) = members.member_lengths.pop_front()
            {
                members.text.drain(..size);
            }
            Ok(())
        })
    }
}
