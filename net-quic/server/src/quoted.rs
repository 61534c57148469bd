//! Shell quoting for commands that are printed for an operator to paste.

use std::borrow::Cow;

/// Puts a word in single quotes if it contains white space or shell metacharacters.
pub fn quoted(word: &str) -> Cow<'_, str> {
    let is_plain =
        |character: char| character.is_alphanumeric() || "-_./:=,@%+".contains(character);
    if !word.is_empty() && word.chars().all(is_plain) {
        return Cow::Borrowed(word);
    }
    // An embedded quote closes the quoted part, is escaped, and opens the next part.
    Cow::Owned(format!("'{}'", word.replace('\'', r"'\''")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn only_words_that_a_shell_would_change_are_quoted() {
        for plain_word in ["cluster/node-1.toml", "--at", "10.0.0.1:4700,db2:4700", "größe"] {
            assert_eq!(quoted(plain_word), plain_word);
        }
        assert_eq!(quoted("my cluster/node-1.toml"), "'my cluster/node-1.toml'");
        assert_eq!(quoted("~/cluster"), "'~/cluster'");
    }

    #[test]
    fn quoted_words_round_trip_through_a_shell() {
        let words = ["", "a b", "it's", "$HOME", "`x`", "a\"b\\c", "*", "[::]:4700", "a;b&c|d>e#"];
        for word in words {
            let script = format!("printf %s {}", quoted(word));
            let output = Command::new("sh").args(["-c", &script]).output();
            let echoed_word = String::from_utf8(output.expect("there is a shell").stdout);
            assert_eq!(echoed_word.as_deref(), Ok(word));
        }
    }
}
