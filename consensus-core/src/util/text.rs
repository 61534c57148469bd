//! Reads text files in the encodings that editors and shells produce.
//!
//! Editors, spreadsheets and shells may add a byte-order mark, write UTF-16 or end lines with a
//! carriage return. Word processors substitute typographic quotes and no-break spaces. None of this
//! changes the meaning of a configuration, a host list or a scenario, so this module accepts all of
//! it.
//!
//! ```
//! use consensus_core::text::read;
//! let file_text = "\u{feff}name\u{a0}= “n1”  \r\n";
//! assert_eq!(read(file_text.as_bytes())?, "name = \"n1\"\n");
//! # Ok::<(), consensus_core::text::TextError>(())
//! ```

use alloc::string::String;

/// The bytes are not text. The message names the line and, for a wrong encoding, the remedy.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TextError {
    /// Invalid UTF-8, perhaps a legacy code page.
    #[error("line {line}: byte 0x{byte:02x} is not UTF-8; save the file as UTF-8")]
    Encoding {
        /// The line number, starting at 1.
        line: usize,
        /// The first invalid byte.
        byte: u8,
    },
    /// UTF-16 that is truncated or has an unpaired surrogate.
    #[error("line {line}: damaged UTF-16; save the file as UTF-8")]
    Utf16 {
        /// The line number, starting at 1.
        line: usize,
    },
    /// A zero byte, as in an executable, an archive or a disk image.
    #[error("line {line}: a zero byte; this is not a text file")]
    Binary {
        /// The line number, starting at 1.
        line: usize,
    },
}

/// Like [`decode`], but also replaces typographic quotes and spaces with their ASCII forms.
///
/// # Errors
/// If the bytes are not text.
pub fn read(bytes: &[u8]) -> Result<String, TextError> {
    Ok(typed(&decode(bytes)?))
}

/// Decodes UTF-8 or UTF-16, with or without a byte-order mark. Normalizes line endings to a line
/// feed and removes trailing whitespace from each line.
///
/// # Errors
/// If the bytes are not text.
pub fn decode(bytes: &[u8]) -> Result<String, TextError> {
    let text = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => decode_utf8(rest)?,
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes)?,
        // UTF-16 without a byte-order mark: every file read here starts with an ASCII character.
        [1..=127, 0, _, ..] => decode_utf16(bytes, u16::from_le_bytes)?,
        [0, 1..=127, _, ..] => decode_utf16(bytes, u16::from_be_bytes)?,
        _ => decode_utf8(bytes)?,
    };
    if let Some(offset) = text.find('\0') {
        return Err(TextError::Binary { line: line_number(text.as_bytes(), offset) });
    }
    let mut normalized_text = String::with_capacity(text.len());
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    for line in text.split_inclusive('\n') {
        let line_ending = if line.ends_with('\n') { "\n" } else { "" };
        normalized_text.push_str(line.trim_end());
        normalized_text.push_str(line_ending);
    }
    Ok(normalized_text)
}

fn decode_utf8(bytes: &[u8]) -> Result<String, TextError> {
    match core::str::from_utf8(bytes) {
        Ok(text) => Ok(text.into()),
        Err(error) => {
            let offset = error.valid_up_to();
            Err(TextError::Encoding {
                line: line_number(bytes, offset),
                byte: bytes.get(offset).copied().unwrap_or_default(),
            })
        }
    }
}

fn decode_utf16(bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16) -> Result<String, TextError> {
    let (pairs, odd_byte) = bytes.as_chunks::<2>();
    let mut text = String::with_capacity(pairs.len());
    for character in char::decode_utf16(pairs.iter().copied().map(to_code_unit)) {
        let utf16_error = |_| TextError::Utf16 { line: line_number(text.as_bytes(), text.len()) };
        text.push(character.map_err(utf16_error)?);
    }
    match odd_byte {
        [] => Ok(text),
        _ => Err(TextError::Utf16 { line: line_number(text.as_bytes(), text.len()) }),
    }
}

/// The line number, starting at 1, of the byte at `offset`.
fn line_number(bytes: &[u8], offset: usize) -> usize {
    let preceding_bytes = bytes.iter().take(offset);
    1 + preceding_bytes.filter(|byte| **byte == b'\n').count()
}

/// Replaces typographic quotes and spaces with their ASCII forms. Text between ASCII quotes on one
/// line is the user's own and is left unchanged.
#[must_use]
pub fn typed(text: &str) -> String {
    let mut plain_text = String::with_capacity(text.len());
    // The ASCII form of the opening quote, and whether the text had that form.
    let mut open_quote: Option<(char, bool)> = None;
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        let quote = match character {
            '"' | '“' | '”' | '„' | '‟' | '«' | '»' => Some('"'),
            '\'' | '‘' | '’' | '‚' | '‛' => Some('\''),
            _ => None,
        };
        match (open_quote, quote) {
            _ if character == '\n' => {
                open_quote = None;
                plain_text.push('\n');
            }
            // A string opened by an ASCII quote is closed only by the same character.
            (Some((opening_quote, true)), _) => {
                plain_text.push(character);
                if character == '\\' && opening_quote == '"' {
                    plain_text.extend(characters.next_if(|next| *next != '\n'));
                } else if character == opening_quote {
                    open_quote = None;
                }
            }
            (Some((opening_quote, false)), Some(quote)) if quote == opening_quote => {
                open_quote = None;
                plain_text.push(quote);
            }
            (Some(_), _) => plain_text.push(character),
            (None, Some(quote)) => {
                open_quote = Some((quote, character == quote));
                plain_text.push(quote);
            }
            (None, None) => match character {
                '\u{a0}' | '\u{2007}' | '\u{202f}' | '\u{3000}' => plain_text.push(' '),
                '\u{200b}' | '\u{2060}' | '\u{feff}' => {}
                other => plain_text.push(other),
            },
        }
    }
    plain_text
}

/// Removes invisible characters, such as a zero-width space. Text copied from a web page may
/// contain them, but no valid address or number does.
#[must_use]
pub fn visible(text: &str) -> String {
    let is_visible = |character: &char| {
        !matches!(character, '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202a}'..='\u{202e}'
            | '\u{2060}'..='\u{2069}' | '\u{feff}')
    };
    text.chars().filter(is_visible).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::{string::ToString, vec::Vec};

    const PLAIN_TEXT: &str = "# a\nname = \"ö\"\n\nlast";

    fn encode_utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn file_reads_the_same_in_every_encoding() {
        let with_bom = alloc::format!("\u{feff}{PLAIN_TEXT}");
        for encoded in [
            PLAIN_TEXT.as_bytes().to_vec(),
            with_bom.as_bytes().to_vec(),
            encode_utf16(&with_bom, u16::to_le_bytes),
            encode_utf16(&with_bom, u16::to_be_bytes),
            encode_utf16(PLAIN_TEXT, u16::to_le_bytes),
            encode_utf16(PLAIN_TEXT, u16::to_be_bytes),
            PLAIN_TEXT.replace('\n', "\r\n").into_bytes(),
            PLAIN_TEXT.replace('\n', "\r").into_bytes(),
            PLAIN_TEXT.replace('\n', " \t\u{a0}\n").into_bytes(),
            PLAIN_TEXT.replace('"', "”").replace(' ', "\u{a0}").into_bytes(),
        ] {
            assert_eq!(read(&encoded).as_deref(), Ok(PLAIN_TEXT), "{encoded:?}");
        }
    }

    #[test]
    fn invalid_text_is_reported_with_its_line() {
        for (bytes, expected) in [
            (&b"a\nb\xe4c"[..], "line 2: byte 0xe4 is not UTF-8"),
            (b"\xff\xfea\0\n\0b", "line 2: damaged UTF-16"),
            (b"ab\0c", "line 1: a zero byte"),
        ] {
            let message = read(bytes).expect_err(expected).to_string();
            assert!(message.starts_with(expected), "{message}");
        }
        assert_eq!(read(b""), Ok(String::new()));
    }

    #[test]
    fn pasted_word_is_reduced_to_its_visible_text() {
        assert_eq!(visible("\u{202a}10.0.0.2\u{200b}:4700\u{feff}"), "10.0.0.2:4700");
        assert_eq!(visible("ä b\u{a0}c"), "ä b\u{a0}c");
    }

    #[test]
    fn text_between_plain_quotes_is_unchanged() {
        for (text, expected_if_changed) in [
            ("a = \"it’s “so” \\\" here\u{a0}too\"", None),
            ("a = 'C:\\’'\nb = ‘x’", Some("a = 'C:\\’'\nb = 'x'")),
            ("„unten“ «dort» “it's”", Some("\"unten\" \"dort\" \"it's\"")),
            ("\"open\n“x”", Some("\"open\n\"x\"")),
        ] {
            assert_eq!(typed(text), expected_if_changed.unwrap_or(text));
        }
    }
}
