//! Resolves algorithm names in a scenario's `algorithm NAMES` and `on NAME STEP` lines.

use crate::{
    algorithms::{known, meant},
    exit_status::refusal,
};
use std::path::Path;

/// Rewrites the script with canonical algorithm names. People also write `Multi-Paxos` or
/// `raft, paxos`.
///
/// # Errors
/// A refusal that names the line with an unknown algorithm. Such a step would never run, and an
/// expectation would pass unchecked.
pub(super) fn resolve_script(
    file: &Path,
    script: &str,
    algorithm_names: &[&str],
) -> anyhow::Result<String> {
    let lines = script.lines().enumerate().map(|(index, line)| {
        let resolved_line = resolve_line(line, algorithm_names);
        resolved_line.map_err(|error| {
            let (file, line) = (file.display(), line.trim());
            refusal(format!("{file}:{}: `{line}`: {error}", index + 1))
        })
    });
    let lines: Vec<String> = lines.collect::<Result<_, _>>()?;
    Ok(lines.join("\n"))
}

/// Custom algorithms are not supported here: a scenario needs its contract's vocabulary type, which
/// a registry does not provide.
const CUSTOM_ALGORITHM_HINT: &str = "a scenario for one of your own is played by a test that calls `consensus_core::sim::scenario::play`";

fn resolve_line(line: &str, algorithm_names: &[&str]) -> Result<String, String> {
    let (step, comment) = line.split_at(line.find('#').unwrap_or(line.len()));
    let resolve_name = |word| {
        known(word, algorithm_names).ok_or_else(|| {
            let known_names = algorithm_names.join(", ");
            let hint = match meant(word, algorithm_names.iter().copied()) {
                empty if empty.is_empty() => format!("; {CUSTOM_ALGORITHM_HINT}"),
                suggestion => suggestion,
            };
            format!("`{word}` is not an algorithm; choose from {known_names}{hint}")
        })
    };
    let words: Vec<&str> = step.split_whitespace().collect();
    let step = match words.as_slice() {
        ["algorithm", listed_names @ ..] => {
            let listed_names = listed_names.iter().flat_map(|word| word.split(','));
            let mut resolved_names = Vec::new();
            for word in listed_names.filter(|word| !word.is_empty()) {
                let name = resolve_name(word)?;
                if !resolved_names.contains(&name) {
                    resolved_names.push(name);
                }
            }
            if resolved_names.is_empty() {
                return Err(format!("name one of {}, or several", algorithm_names.join(", ")));
            }
            format!("algorithm {}", resolved_names.join(" "))
        }
        ["on", name, step @ ..] => format!("on {} {}", resolve_name(name)?, step.join(" ")),
        _ => return Ok(line.to_owned()),
    };
    Ok(format!("{step} {comment}").trim_end().to_owned())
}
