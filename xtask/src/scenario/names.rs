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
pub(super) fn resolved(file: &Path, script: &str, names: &[&str]) -> anyhow::Result<String> {
    let lines = script.lines().enumerate().map(|(at, line)| {
        let resolved = resolve(line, names);
        resolved.map_err(|why| {
            let (file, line) = (file.display(), line.trim());
            refusal(format!("{file}:{}: `{line}`: {why}", at + 1))
        })
    });
    let lines: Vec<String> = lines.collect::<Result<_, _>>()?;
    Ok(lines.join("\n"))
}

/// Custom algorithms are not supported here: a scenario needs its contract's vocabulary type, which
/// a registry does not provide.
const OTHERS: &str = "a scenario for one of your own is played by a test that calls `consensus_core::sim::scenario::play`";

fn resolve(line: &str, names: &[&str]) -> Result<String, String> {
    let (step, comment) = line.split_at(line.find('#').unwrap_or(line.len()));
    let named = |word| {
        known(word, names).ok_or_else(|| {
            let all = names.join(", ");
            let more = match meant(word, names.iter().copied()) {
                none if none.is_empty() => format!("; {OTHERS}"),
                meant => meant,
            };
            format!("`{word}` is not an algorithm; choose from {all}{more}")
        })
    };
    let words: Vec<&str> = step.split_whitespace().collect();
    let step = match words.as_slice() {
        ["algorithm", given @ ..] => {
            let given = given.iter().flat_map(|word| word.split(','));
            let mut found = Vec::new();
            for word in given.filter(|word| !word.is_empty()) {
                let name = named(word)?;
                if !found.contains(&name) {
                    found.push(name);
                }
            }
            if found.is_empty() {
                return Err(format!("name one of {}, or several", names.join(", ")));
            }
            format!("algorithm {}", found.join(" "))
        }
        ["on", name, step @ ..] => format!("on {} {}", named(name)?, step.join(" ")),
        _ => return Ok(line.to_owned()),
    };
    Ok(format!("{step} {comment}").trim_end().to_owned())
}
