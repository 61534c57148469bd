//! Limits the memory of a statement before it runs.
//!
//! A limit on the heap would not do, because replicas would reach it at different points. Instead
//! this counts the registers that the compiled statement can fill with a long value, which is the
//! same on all replicas.

use crate::guard::{Failure, LENGTH_MAX};
use rusqlite::Connection;
use std::collections::BTreeSet;

/// The most that a statement's values and temporary tables may occupy.
const BYTES_MAX: usize = 256 << 20;
/// SQLite's default cache size. Beyond it, a temporary table or a sort continues on disk.
const TEMPORARY_TABLE_BYTES: usize = 2 << 20;
/// Functions whose result is no longer than their argument.
const SHRINKING_FUNCTIONS: [&str; 5] = ["length", "octet_length", "substr", "substring", "typeof"];
/// Registers that a query may fill with stored values above [`LENGTH_MAX`].
const COPIES_MAX: usize = 8;

/// Rejects `sql` if it could exceed the limit with values of `value_bytes_max` bytes. Above
/// [`LENGTH_MAX`], it may only make a few copies of stored values or of their parts.
pub fn check(connection: &Connection, sql: &str, value_bytes_max: i32) -> Result<(), Failure> {
    let mut explain = connection.prepare(&format!("EXPLAIN {sql}"))?;
    let mut instructions = explain.raw_query();
    let (mut program_number, mut temporary_table_count, mut registers) = (0, 0, BTreeSet::new());
    while let Some(instruction) = instructions.next()? {
        let (p2, p3): (i64, i64) = (instruction.get(3)?, instruction.get(4)?);
        // See <https://sqlite.org/opcode.html>.
        let opcode = instruction.get_ref(1)?.as_str().unwrap_or_default();
        let output_registers = match opcode {
            "AggStep" | "AggValue" | "Column" | "Concat" | "Function" | "MakeRecord"
            | "PureFunc" | "VColumn" => p3..=p3,
            "RowData" | "SCopy" | "SorterData" => p2..=p2,
            "Copy" => p2..=p2 + p3,
            "Move" => p2..=p2 + p3 - 1,
            // Each trigger is a program with its own registers.
            "Init" => {
                program_number += 1;
                continue;
            }
            "OpenAutoindex" | "OpenEphemeral" | "SorterOpen" => {
                temporary_table_count += 1;
                continue;
            }
            _ => continue,
        };
        registers.extend(output_registers.map(|register| (program_number, register)));
        if value_bytes_max > LENGTH_MAX {
            let call = instruction.get_ref(5)?.as_str().unwrap_or_default();
            let only_copies = match opcode {
                "Column" | "Copy" | "Move" | "SCopy" => true,
                "Function" | "PureFunc" => call
                    .split_once('(')
                    .is_some_and(|(name, _)| SHRINKING_FUNCTIONS.contains(&name)),
                _ => false,
            };
            if !only_copies || registers.len() > COPIES_MAX {
                return Err(Failure::TooLong);
            }
        } else if registers.len() * value_bytes_max as usize
            + temporary_table_count * TEMPORARY_TABLE_BYTES
            > BYTES_MAX
        {
            return Err(Failure::Rejected(format!(
                "with values of up to {value_bytes_max} bytes, the statement could take more than {} MiB \
                 of memory: use fewer columns and expressions, or shorter values",
                BYTES_MAX >> 20
            )));
        }
    }
    Ok(())
}
