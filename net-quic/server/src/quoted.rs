//! Words of commands that are printed for an operator to paste into a shell.

use std::borrow::Cow;

/// The word as a shell reads it back: in single quotes if it has white space or characters with a meaning there.
pub fn quoted(word: &str) -> Cow<'_, str> {
    let is_plain = |letter: char| letter.is_alphanumeric() || "-_./:=,@%+".contains(letter);
    if !word.is_empty() && word.chars().all(is_plain) {
        return Cow::Borrowed(word);
    }
    // A quote inside ends the quoted part, stands for itself, and opens the next part.
    Cow::Owned(format!("'{}'", word.replace('\'', r"'\''")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    #[test]
    fn only_words_that_a_shell_would_change_are_quoted() {
        for plain in [
            "cluster/node-1.toml",
            "--at",
            "10.0.0.1:4700,db2:4700",
            "größe",
        ] {
            assert_eq!(quoted(plain), plain);
        }
        assert_eq!(quoted("my cluster/node-1.toml"), "'my cluster/node-1.toml'");
        assert_eq!(quoted("~/cluster"), "'~/cluster'");
    }

    #[test]
    fn a_shell_reads_every_word_as_it_was() {
        let words = [
            "",
            "a b",
            "it's",
            "$HOME",
            "`x`",
            "a\"b\\c",
            "*",
            "[::]:4700",
            "a;b&c|d>e#",
        ];
        for word in words {
            let script = format!("printf %s {}", quoted(word));
            let output = Command::new("sh").args(["-c", &script]).output();
            let read = String::from_utf8(output.expect("there is a shell").stdout);
            assert_eq!(read.as_deref(), Ok(word));
        }
    }
}
