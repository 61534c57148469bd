//! The flags of the commands in reports.

use std::collections::BTreeSet;

/// A command's flags with their values; for a joined report, those of all its commands. Quotes are
/// dropped, because older reports have none.
#[doc(hidden)]
#[must_use]
pub fn flags_of(command: &str) -> BTreeSet<(&str, String)> {
    let is_separator =
        |character: char| character.is_whitespace() || matches!(character, '\'' | '\\');
    let mut all_flags = BTreeSet::new();
    for line in command.lines() {
        let mut flags: Vec<(&str, String)> = Vec::new();
        for word in line.split(is_separator) {
            if word.starts_with("--") {
                let (flag, value) = word.split_once('=').unwrap_or((word, ""));
                flags.push((flag, value.to_owned()));
            } else if let Some((_, value)) = flags.last_mut() {
                value.push_str(word);
            }
        }
        all_flags.extend(flags);
    }
    all_flags
}
