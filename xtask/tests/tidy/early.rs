//! Early messages: every call of `send_early` or `emit_early` must spell one of the reasons, so that a
//! reviewer finds it at the call.

use super::sources::{code, protocols, root, rust_files};
use std::fs;

/// The calls that do not wait for the disk.
const CALLS: [&str; 2] = ["send_early(", "emit_early("];

/// Variables that hold a reason, such as `let why = Early::Authority(…)`: the reason is then spelt, and can
/// be explained, at the definition.
fn names(text: &str) -> Vec<String> {
    let matches = text.match_indices("= Early::");
    let before = matches.map(|(offset, _)| text[..offset].trim_end().trim_end_matches(": Early"));
    let words = before.filter_map(|text| {
        text.rsplit(|c: char| c != '_' && !c.is_alphanumeric())
            .next()
    });
    words
        .filter(|word| !word.is_empty())
        .map(str::to_owned)
        .collect()
}

/// Line numbers of the calls in `text` without a spelt reason, from 1.
fn without_reason(text: &str, names: &[String]) -> Vec<usize> {
    let text: String = text
        .lines()
        .map(|line| format!("{}\n", code(line)))
        .collect();
    let mut violations = Vec::new();
    for call in CALLS {
        for (start, _) in text.match_indices(call) {
            if text[..start].ends_with("fn ") {
                continue;
            }
            let arguments = arguments(&text[start + call.len()..]);
            let uses_constant = names.iter().any(|name| arguments.contains(name.as_str()));
            if !uses_constant && !arguments.contains("Early::") {
                violations.push(text[..start].matches('\n').count() + 1);
            }
        }
    }
    violations
}

/// The text before the parenthesis that closes a call.
fn arguments(after: &str) -> &str {
    let mut depth = 1;
    for (offset, character) in after.char_indices() {
        match character {
            '(' => depth += 1,
            ')' => depth -= 1,
            _ => {}
        }
        if depth == 0 {
            return &after[..offset];
        }
    }
    after
}

#[test]
fn every_early_call_spells_its_reason() {
    for protocol in protocols() {
        let files = rust_files(&root().join(protocol).join("src"));
        let read = |file| fs::read_to_string(file).expect("it was found");
        let names: Vec<_> = files.iter().flat_map(|file| names(&read(file))).collect();
        for file in &files {
            let lines = without_reason(&read(file), &names);
            assert!(
                lines.is_empty(),
                "{}: early calls in lines {lines:?} give no reason",
                file.display()
            );
        }
    }
}

#[test]
fn the_search_distinguishes_calls_with_and_without_a_reason() {
    let violations = |text| without_reason(text, &[]);
    assert!(violations("e.send_early(to, f(x), Early::QuorumHolds);").is_empty());
    assert!(violations("fn send_early(&mut self, why: Early) {}").is_empty());
    assert!(violations("// e.send_early(to, x, why)").is_empty());
    assert_eq!(
        violations("x\ne.emit_early(x, why); Early::QuorumHolds"),
        [2]
    );
    let with_constant = "const MINE: Early = Early::Authority(Lsn::ZERO);\ne.emit_early(x, MINE);";
    assert!(without_reason(with_constant, &names(with_constant)).is_empty());
    assert_eq!(violations(with_constant), [2]);
    let local = "let why = Early::Campaign;\ne.send_early(to, x, why);";
    assert!(without_reason(local, &names(local)).is_empty());
}
