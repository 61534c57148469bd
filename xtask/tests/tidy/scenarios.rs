//! Every case in the name of a test or a scenario file has a line in some `tests/CASES.md`, the
//! tests that a line names exist, and `docs/scenarios.md` explains the symbols of traces.

use crate::sources::{all_rust_files, members, root};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::PathBuf,
};

/// The areas whose cases are numbered, as their names begin.
const AREAS: [&str; 9] = ["px", "mp", "rf", "rl", "tp", "th", "st", "nw", "x"];

/// A line of a table: its case, and the tests it names.
fn parse_row(line: &str) -> Option<(&str, Vec<&str>)> {
    let mut cells = line.strip_prefix("| ")?.split(" | ");
    let case = cells.next()?;
    let _description = cells.next()?;
    let tests = cells.next().unwrap_or_default();
    Some((case, tests.split('`').skip(1).step_by(2).collect()))
}

/// `RF-54` for `rf54_a_read…` and `rf_54_a_read…`; none for a name without a case.
fn case_id(name: &str) -> Option<String> {
    let area = AREAS.iter().find(|area| {
        let rest = name.strip_prefix(**area).unwrap_or_default();
        rest.trim_start_matches('_').starts_with(|c: char| c.is_ascii_digit())
    })?;
    let rest = name[area.len()..].trim_start_matches('_');
    let (number, _) = rest.split_once('_')?;
    let number: u32 = number.parse().ok()?;
    let area = area.to_uppercase();
    Some(match &*area {
        "X" => format!("X{number}"),
        _ => format!("{area}-{number:02}"),
    })
}

/// The scenario files of all crates.
fn scenario_files() -> Vec<PathBuf> {
    let directories = members()
        .into_iter()
        .flat_map(|member| ["", "/replicated_log"].map(|sub| format!("{member}/testdata{sub}")));
    directories
        .filter_map(|directory| fs::read_dir(root().join(directory)).ok())
        .flatten()
        .flatten()
        .map(|entry| entry.path())
        .collect()
}

/// `->` for `  a  -> b  Vote`; none for a step.
fn trace_symbol(line: &str) -> Option<&str> {
    let mut words = line.strip_prefix("  ")?.split_whitespace();
    words.find(|word| !word.chars().all(char::is_alphanumeric))
}

#[test]
fn every_case_is_explained_and_its_tests_exist() {
    let page: String = members()
        .iter()
        .filter_map(|member| fs::read_to_string(root().join(member).join("tests/CASES.md")).ok())
        .collect();
    let tests_by_case: BTreeMap<&str, Vec<&str>> = page.lines().filter_map(parse_row).collect();
    let source_texts: Vec<String> = all_rust_files()
        .iter()
        .map(|file| fs::read_to_string(file).expect("it was found"))
        .collect();
    let functions: BTreeSet<&str> = source_texts
        .iter()
        .flat_map(|text| text.split("fn ").skip(1))
        .filter_map(|rest| rest.split(['(', '<']).next())
        .collect();
    for (case, tests) in &tests_by_case {
        for test in tests.iter().filter(|test| !test.contains('/')) {
            assert!(functions.contains(test), "{case}: there is no {test}");
        }
    }
    let scenario_names: Vec<String> = scenario_files()
        .iter()
        .filter_map(|file| file.file_name())
        .map(|name| name.to_string_lossy().into_owned())
        .collect();
    let test_names = functions.into_iter().chain(scenario_names.iter().map(String::as_str));
    let cases: BTreeSet<String> = test_names.filter_map(case_id).collect();
    assert!(cases.len() > 100, "hardly any case was found: {cases:?}");
    for case in cases {
        assert!(tests_by_case.contains_key(&*case), "{case} has no line");
    }
}

#[test]
fn every_symbol_of_a_trace_is_explained() {
    let page = fs::read_to_string(root().join("docs/scenarios.md")).expect("the page is there");
    let mut symbols = BTreeSet::new();
    for file in scenario_files() {
        let text = fs::read_to_string(file).unwrap_or_default();
        let transcript = text.split_once("\n----\n").map_or("", |(_, after)| after);
        symbols.extend(transcript.lines().filter_map(trace_symbol).map(str::to_owned));
    }
    assert!(symbols.len() >= 10, "some are missing: {symbols:?}");
    for symbol in symbols {
        assert!(page.contains(&format!("\n{symbol}  ")), "{symbol}");
    }
}
