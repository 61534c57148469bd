//! Early messages: every call of `send_early` or `emit_early` must spell one of the reasons, so that a
//! reviewer finds it at the call.

use super::sources::{protocols, root, rust_files, strip_comment};
use std::fs;

/// The calls that do not wait for the disk.
const EARLY_CALLS: [&str; 2] = ["send_early(", "emit_early("];

/// Variables that hold a reason, such as `let why = Early::Authority(…)`: the reason is then spelt, and can
/// be explained, at the definition.
fn reason_variables(text: &str) -> Vec<String> {
    let matches = text.match_indices("= Early::");
    let prefixes = matches.map(|(offset, _)| text[..offset].trim_end().trim_end_matches(": Early"));
    let words =
        prefixes.filter_map(|text| text.rsplit(|c: char| c != '_' && !c.is_alphanumeric()).next());
    words.filter(|word| !word.is_empty()).map(str::to_owned).collect()
}

/// Line numbers of the calls in `text` without a spelt reason, from 1.
fn lines_without_reason(text: &str, reason_names: &[String]) -> Vec<usize> {
    let text: String = text.lines().map(|line| format!("{}\n", strip_comment(line))).collect();
    let mut violations = Vec::new();
    for call in EARLY_CALLS {
        for (start, _) in text.match_indices(call) {
            if text[..start].ends_with("fn ") {
                continue;
            }
            let arguments = call_arguments(&text[start + call.len()..]);
            let uses_reason_variable =
                reason_names.iter().any(|name| arguments.contains(name.as_str()));
            if !uses_reason_variable && !arguments.contains("Early::") {
                violations.push(text[..start].matches('\n').count() + 1);
            }
        }
    }
    violations
}

/// The text before the parenthesis that closes a call.
fn call_arguments(after_open_paren: &str) -> &str {
    let mut depth = 1;
    for (offset, character) in after_open_paren.char_indices() {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return &after_open_paren[..offset];
        }
    }
    after_open_paren
}

#[test]
fn every_early_call_spells_its_reason() {
    for protocol in protocols() {
        let files = rust_files(&root().join(protocol).join("src"));
        let read = |file| fs::read_to_string(file).expect("it was found");
        let reason_names: Vec<_> =
            files.iter().flat_map(|file| reason_variables(&read(file))).collect();
        for file in &files {
            let line_numbers = lines_without_reason(&read(file), &reason_names);
            assert!(
                line_numbers.is_empty(),
                "{}: early calls in lines {line_numbers:?} give no reason",
                file.display()
            );
        }
    }
}

#[test]
fn the_search_distinguishes_calls_with_and_without_a_reason() {
    let violations = |text| lines_without_reason(text, &[]);
    assert!(violations("e.send_early(to, f(x), Early::QuorumHolds);").is_empty());
    assert!(violations("fn send_early(&mut self, why: Early) {}").is_empty());
    assert!(violations("// e.send_early(to, x, why)").is_empty());
    assert_eq!(violations("x\ne.emit_early(x, why); Early::QuorumHolds"), [2]);
    let with_constant = "const MINE: Early = Early::Authority(Lsn::ZERO);\ne.emit_early(x, MINE);";
    assert!(lines_without_reason(with_constant, &reason_variables(with_constant)).is_empty());
    assert_eq!(violations(with_constant), [2]);
    let with_local = "let why = Early::Campaign;\ne.send_early(to, x, why);";
    assert!(lines_without_reason(with_local, &reason_variables(with_local)).is_empty());
}
