//! Matches the names that people type against known names.

/// The entry of `known_names` that a word means, exactly or in another common spelling.
pub fn known<'a>(word: &str, known_names: &[&'a str]) -> Option<&'a str> {
    let exact_match = known_names.iter().find(|name| **name == word);
    let find_similar = || known_names.iter().find(|name| normalize(name) == normalize(word));
    exact_match.or_else(find_similar).copied()
}

/// A name without the differences between usual spellings: `Multi-Paxos`, `2PC`, `two-phase commit`.
fn normalize(name: &str) -> String {
    let letters = name.chars().filter(|character| character.is_alphanumeric());
    let name: String = letters.flat_map(char::to_lowercase).collect();
    let name = name.trim_end_matches("commit");
    match name {
        "2pc" | "2phase" => "twophase".to_owned(),
        "3pc" | "3phase" => "threephase".to_owned(),
        name => name.to_owned(),
    }
}

/// `; did you mean …?` when a word is similar to a known one; otherwise empty.
pub fn meant<'a>(word: &str, candidates: impl IntoIterator<Item = &'a str>) -> String {
    let word = word.to_lowercase();
    let with_distance =
        |candidate: &'a str| (strsim::damerau_levenshtein(&word, candidate), candidate);
    // Up to a third of the letters may be wrong.
    match candidates.into_iter().map(with_distance).min() {
        Some((distance, candidate)) if distance <= (word.chars().count() / 3).max(1) => {
            format!("; did you mean {candidate}?")
        }
        _ => String::new(),
    }
}
