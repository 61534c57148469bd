//! Limits the memory of a statement before it runs.
//!
//! A limit on the heap would not do, because replicas would reach it at different points. Instead
//! this counts the registers that the compiled statement can fill with a long value, which is the
//! same on all replicas.

use crate::guard::Failure;
use rusqlite::Connection;
use std::collections::BTreeSet;

/// The most that a statement's values and temporary tables may occupy.
const BYTES_MAX: usize = 256 << 20;
/// SQLite's default cache size. Beyond it, a temporary table or a sort continues on disk.
const TEMPORARY_TABLE_BYTES: usize = 2 << 20;

/// Rejects `sql` if it could exceed the limit with values of `length` bytes.
pub fn check(connection: &Connection, sql: &str, length: i32) -> Result<(), Failure> {
    let mut explain = connection.prepare(&format!("EXPLAIN {sql}"))?;
    let mut instructions = explain.raw_query();
    let (mut program, mut tables, mut registers) = (0, 0, BTreeSet::new());
    while let Some(instruction) = instructions.next()? {
        let (p2, p3): (i64, i64) = (instruction.get(3)?, instruction.get(4)?);
        // See <https://sqlite.org/opcode.html>.
        let outputs = match instruction.get_ref(1)?.as_str().unwrap_or_default() {
            "AggStep" | "AggValue" | "Column" | "Concat" | "Function" | "MakeRecord"
            | "PureFunc" | "VColumn" => p3..=p3,
            "RowData" | "SCopy" | "SorterData" => p2..=p2,
            "Copy" => p2..=p2 + p3,
            "Move" => p2..=p2 + p3 - 1,
            // Each trigger is a program with its own registers.
            "Init" => {
                program += 1;
                continue;
            }
            "OpenAutoindex" | "OpenEphemeral" | "SorterOpen" => {
                tables += 1;
                continue;
            }
            _ => continue,
        };
        registers.extend(outputs.map(|register| (program, register)));
        if registers.len() * length as usize + tables * TEMPORARY_TABLE_BYTES > BYTES_MAX {
            return Err(Failure::Rejected(format!(
                "with values of up to {length} bytes, the statement could take more than {} MiB \
                 of memory: use fewer columns and expressions, or shorter values",
                BYTES_MAX >> 20
            )));
        }
    }
    Ok(())
}
