//! The allow list for SQL functions in commands, and limits for those of all texts.
//!
//! Every other function is replaced by one that fails. An authorizer would not do, because SQLite
//! does not ask it about the functions in a column's default value.

use crate::{
    builtin::{Output, error, evaluate, with_error_code},
    json_group,
    script::is_one_of,
};
use rusqlite::{
    Connection, Error, ffi,
    functions::{Context, FunctionFlags},
    types::{Value, ValueRef},
};
use std::sync::{Arc, OnceLock, atomic::AtomicI32};

/// Functions whose value depends only on their arguments and on the database, as do the JSON
/// functions. `changes` and `last_insert_rowid` qualify because each command starts them at zero.
const DETERMINISTIC_FUNCTIONS: &str = "-> ->> abs avg bm25 ceil ceiling changes char coalesce concat \
    concat_ws count cume_dist dense_rank first_value floor format glob group_concat hex highlight if \
    ifnull iif instr lag last_insert_rowid last_value lead length like likelihood likely lower \
    ltrim match matchinfo max min nth_value ntile nullif octet_length offsets optimize \
    percent_rank printf quote rank replace round row_number rtrim sign snippet soundex sqrt string_agg \
    substr substring subtype sum total trim trunc typeof unhex unicode unistr unistr_quote \
    unlikely upper zeroblob";
/// Deterministic unless an argument asks for the clock or the time zone.
const DATE_AND_TIME_FUNCTIONS: &str = "date datetime julianday strftime time timediff unixepoch";

/// Replaces the functions that do not fail at the length limit. `length_limit` follows that limit.
pub fn enforce_length_limit(
    connection: &Connection,
    length_limit: &Arc<AtomicI32>,
) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    for name in ["format", "printf"] {
        connection
            .create_scalar_function(name, -1, flags, |call| with_error_code(|| printf(call)))?;
    }
    json_group::register(connection, length_limit)
}

/// SQLite's own version returns NULL for a result above the limit. This one fails like other
/// functions, so that the text runs again with a higher limit.
fn printf(call: &Context<'_>) -> rusqlite::Result<Output> {
    let (null, output) = (Output::Other(Value::Null), call_builtin("printf", "", call)?);
    let has_format = !call.is_empty() && call.get_raw(0) != ValueRef::Null;
    // An empty result can be NULL too, but not after a prefix.
    if output == null && has_format && call_builtin("printf", "'x' || ", call)? == null {
        return Err(error(ffi::SQLITE_TOOBIG));
    }
    Ok(output)
}

/// Restricts the functions of a connection that runs commands.
pub fn restrict(connection: &Connection) -> rusqlite::Result<()> {
    for (name, argument_count) in restricted_functions()? {
        let flags = FunctionFlags::SQLITE_UTF8;
        if is_one_of(name, DATE_AND_TIME_FUNCTIONS) {
            let flags = flags | FunctionFlags::SQLITE_DETERMINISTIC;
            connection.create_scalar_function(
                name.as_str(),
                *argument_count,
                flags,
                move |call| {
                    with_error_code(|| match reads_clock(name, call) {
                        true => Err(nondeterminism_error(&format!(
                            "{name}() of the current or local time"
                        ))),
                        false => call_builtin(name, "", call),
                    })
                },
            )?;
        } else {
            connection.create_scalar_function(
                name.as_str(),
                *argument_count,
                flags,
                move |_| Err::<Value, _>(nondeterminism_error(&format!("{name}()"))),
            )?;
        }
    }
    Ok(())
}

/// Name and argument count of each function that this build of SQLite has and the list lacks.
fn restricted_functions() -> rusqlite::Result<&'static [(String, i32)]> {
    static RESTRICTED: OnceLock<Vec<(String, i32)>> = OnceLock::new();
    if let Some(functions) = RESTRICTED.get() {
        return Ok(functions);
    }
    let mut functions: Vec<(String, i32)> = Connection::open_in_memory()?
        .prepare("SELECT DISTINCT name, max(narg, -1) FROM pragma_function_list")?
        .query_map([], |row| row.try_into())?
        .collect::<Result<_, _>>()?;
    functions
        .retain(|(name, _)| !is_one_of(name, DETERMINISTIC_FUNCTIONS) && !name.starts_with("json"));
    Ok(RESTRICTED.get_or_init(|| functions))
}

fn nondeterminism_error(function: &str) -> Error {
    let reason = format!("{function} may differ between replicas: send the value itself");
    Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_ERROR), Some(reason))
}

/// See <https://sqlite.org/lang_datefunc.html>: a missing time value means "now", as does "subsec".
fn reads_clock(name: &str, call: &Context<'_>) -> bool {
    let time_positions = match name {
        "strftime" => 1..2,
        "timediff" => 0..2,
        _ => 0..1,
    };
    let argument_is = |argument: usize, words: &str| {
        let bytes = call.get_raw(argument).as_bytes().unwrap_or_default();
        let before_nul = bytes.split(|byte| *byte == 0).next().unwrap_or_default();
        is_one_of(&String::from_utf8_lossy(before_nul), words)
    };
    call.len() < time_positions.end
        || (time_positions.end..call.len()).any(|modifier| argument_is(modifier, "localtime utc"))
        || time_positions.into_iter().any(|time| argument_is(time, "now subsec subsecond"))
}

/// `prefix` is SQL that precedes the first argument.
fn call_builtin(name: &str, prefix: &str, call: &Context<'_>) -> rusqlite::Result<Output> {
    let expression = format!("{name}({prefix}{})", vec!["?"; call.len()].join(","));
    let arguments: Vec<_> = (0..call.len()).map(|position| call.get_raw(position)).collect();
    evaluate(&expression, &arguments)
}
