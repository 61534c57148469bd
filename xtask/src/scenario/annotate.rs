//! Annotates a scenario's transcript with the comments from its script.

/// Merges a script's comments into its transcript. A comment on its own line goes before the next
/// step, and a trailing comment after its step.
pub(super) fn annotate(script: &str, algorithm: &str, transcript: &str) -> String {
    let script = script.lines().skip_while(|line| line.starts_with('#'));
    let script: Vec<_> = script.map(|line| split_step_and_comment(line, algorithm)).collect();
    let mut remaining_steps = &script[..];
    let mut annotated_transcript = String::new();
    for event_line in transcript.lines() {
        annotated_transcript.push_str(event_line);
        let first_word = |step: &str| step.split_whitespace().next().map(str::to_owned);
        let step = event_line.strip_prefix("> ").and_then(first_word);
        // Match on the first word only: the transcript rewords some steps and omits others, such as
        // `algorithm`.
        let is_match =
            |(script_step, _): &(&str, _)| step.is_some() && first_word(script_step) == step;
        if let Some(index) = remaining_steps.iter().position(is_match) {
            let preceding_comments: Vec<_> =
                remaining_steps[..index].iter().map(|(_, comment)| *comment).collect();
            let preceding_comments =
                preceding_comments.into_iter().filter(|comment| !comment.is_empty());
            let preceding_comments: String =
                preceding_comments.map(|comment| format!("# {comment}\n")).collect();
            if !preceding_comments.is_empty() {
                annotated_transcript.insert_str(
                    annotated_transcript.len() - event_line.len(),
                    &format!("\n{preceding_comments}"),
                );
            }
            if !remaining_steps[index].1.is_empty() {
                annotated_transcript.push_str(&format!("  # {}", remaining_steps[index].1));
            }
            remaining_steps = &remaining_steps[index + 1..];
        }
        annotated_transcript.push('\n');
    }
    annotated_transcript
}

/// Splits a line into step and comment. Both are empty if the line is for another algorithm.
fn split_step_and_comment<'a>(line: &'a str, algorithm: &str) -> (&'a str, &'a str) {
    let (step, comment) = line.split_once('#').unwrap_or((line, ""));
    let (step, comment) = (step.trim(), comment.trim());
    let condition = step.strip_prefix("on ").map(|rest| rest.split_once(' '));
    match condition {
        Some(Some((name, step))) if name == algorithm => (step, comment),
        Some(_) => ("", ""),
        None => (step, comment),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comments_are_placed_at_their_steps() {
        let script = "# Title\nalgorithm raft paxos\nnodes 3\n# First, a leader.\nelect a\n\
                      on paxos propose a X # Not here.\npass 1000ms # Long enough.\n";
        let transcript = "> nodes 3\n  a  starts\n> elect a\n  a  leads\n> pass 1s\n";
        assert_eq!(
            annotate(script, "raft", transcript),
            "> nodes 3\n  a  starts\n\n# First, a leader.\n> elect a\n  a  leads\n> pass 1s  # Long enough.\n"
        );
    }
}
