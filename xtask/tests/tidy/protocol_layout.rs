//! The protocol crates share one file plan, and their front pages lead to code that exists.

use crate::sources::{protocols, root, strip_comment};
use std::{fs, path::PathBuf};

/// The files below `src/` that every protocol crate has.
const SHARED_FILES: [&str; 11] = [
    "config.rs",
    "message.rs",
    "record.rs",
    "node.rs",
    "extensions/mod.rs",
    "extensions/status.rs",
    "flow/mod.rs",
    "harness/algorithm.rs",
    "harness/invariant.rs",
    "harness/named_options.rs",
    "harness/planted_bug.rs",
];

const RULES_HEADING: &str = "# The paper's rules in the code";

fn source_path(protocol: &str, file: &str) -> PathBuf {
    root().join(protocol).join("src").join(file)
}

fn read_source(protocol: &str, file: &str) -> String {
    let text = fs::read_to_string(source_path(protocol, file));
    text.unwrap_or_else(|error| panic!("{protocol}/src/{file}: {error}"))
}

/// The lines of the crate's documentation.
fn front_page(protocol: &str) -> Vec<String> {
    let text = read_source(protocol, "lib.rs");
    let lines = text.lines().filter_map(|line| line.strip_prefix("//!"));
    lines.map(|line| line.trim().to_owned()).collect()
}

/// The parts of `text` that are between backticks.
fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

fn defines_function(source: &str, name: &str) -> bool {
    let definitions = source.lines().filter_map(|line| strip_comment(line).split_once("fn "));
    definitions.map(|(_, rest)| rest.split(['(', '<']).next()).any(|found| found == Some(name))
}

#[test]
fn the_protocols_share_one_file_plan() {
    assert!(protocols().len() >= 5, "the protocols are found");
    for protocol in protocols() {
        let crate_root = read_source(&protocol, "lib.rs");
        for directory in ["extensions", "flow", "harness"] {
            let declaration = format!("mod {directory};");
            let is_private = crate_root.lines().any(|line| line == declaration);
            assert!(is_private, "{protocol} has no private module `{directory}`");
        }
        for file in SHARED_FILES {
            assert!(source_path(&protocol, file).is_file(), "{protocol} has no src/{file}");
        }
    }
}

#[test]
fn the_functions_of_each_rule_exist() {
    for protocol in protocols() {
        let page = front_page(&protocol);
        let section = page.iter().skip_while(|line| *line != RULES_HEADING).skip(1);
        let section = section.take_while(|line| !line.starts_with("# "));
        let rows: Vec<_> = section.filter(|line| line.starts_with('|')).skip(2).collect();
        for rule in ["**Election**", "**Commit**"] {
            assert!(rows.iter().any(|row| row.contains(rule)), "{protocol} lacks the rule {rule}");
        }
        for row in rows {
            let cells: Vec<_> = row.trim_matches('|').split('|').collect();
            let [_, file, functions] = cells[..] else {
                panic!("{protocol}: expected a rule, a file and functions in {row}");
            };
            let file = file.trim().trim_matches('`');
            let source = read_source(&protocol, file);
            assert!(code_spans(functions).next().is_some(), "{protocol}: no function in {row}");
            for name in code_spans(functions) {
                assert!(
                    defines_function(&source, name),
                    "{protocol}/src/{file} has no `fn {name}`: update the table in lib.rs"
                );
            }
        }
    }
}

#[test]
fn every_file_that_a_front_page_names_exists() {
    for protocol in protocols() {
        for line in front_page(&protocol) {
            for file in code_spans(&line).filter(|span| span.ends_with(".rs")) {
                let exists = source_path(&protocol, file).is_file()
                    || root().join(&protocol).join(file).is_file();
                assert!(exists, "{protocol}/src/lib.rs names {file}, which does not exist");
            }
        }
    }
}
