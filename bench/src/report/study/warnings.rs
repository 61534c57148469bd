//! The warnings of many runs in a few lines.

use crate::report::{labels::title_with_condition, model::Run, number::count_with_noun};

/// One line for each kind of warning, with its first occurrence as the example. Tables mark a
/// livelock, so its timeouts and aborts are not repeated here.
pub(in crate::report) fn warnings<'a>(runs: impl IntoIterator<Item = &'a Run>) -> Vec<String> {
    let mut runs: Vec<_> = runs.into_iter().collect();
    if runs.iter().any(|run| !run.livelocked) {
        runs.retain(|run| !(run.livelocked && run.verdict.valid));
    }
    let mut kinds: Vec<(_, Vec<(&Run, &String)>)> = Vec::new();
    for run in &runs {
        for (index, reason) in run.verdict.reasons.iter().enumerate() {
            let severity = if index == 0 && !run.verdict.valid { "invalid" } else { "warning" };
            let kind = (severity, reason.split(':').next());
            match kinds.iter_mut().find(|(existing, _)| *existing == kind) {
                Some((_, occurrences)) => occurrences.push((run, reason)),
                None => kinds.push((kind, vec![(run, reason)])),
            }
        }
    }
    let lines = kinds.into_iter().map(|((severity, _), occurrences)| {
        let (run, reason) = occurrences[0];
        let scope = match occurrences.len() {
            count if count == runs.len() => String::new(),
            1 => format!(" ({})", title_with_condition(run)),
            count => format!(
                " ({} and {})",
                title_with_condition(run),
                count_with_noun((count - 1) as f64, "other run")
            ),
        };
        format!("{severity}: {reason}{scope}")
    });
    lines.collect()
}
