//! Keeps each number of a page on one line, together with its unit.

const UNITS: [&str; 9] = ["µs", "ms", "s", "%", "/s", "B", "KiB", "MiB", "GiB"];
/// Elements whose text is code, and must stay as it is.
const VERBATIM_ELEMENTS: [&str; 2] = ["code", "style"];

/// Replaces the spaces within numbers by no-break spaces. In `page`, every `<` must start a tag.
pub(super) fn prevent_line_breaks(page: &str) -> String {
    let convert_element = |part: &str| match part.split_once('>') {
        Some((tag, text)) if !VERBATIM_ELEMENTS.contains(&tag) => {
            format!("{tag}>{}", prevent_breaks_in_text(text))
        }
        _ => part.to_owned(),
    };
    page.split('<').map(convert_element).collect::<Vec<_>>().join("<")
}

fn prevent_breaks_in_text(text: &str) -> String {
    let mut words = text.split(' ');
    let mut joined = words.next().unwrap_or_default().to_owned();
    for word in words {
        let is_thousands = word.bytes().take_while(u8::is_ascii_digit).count() == 3;
        let is_unit = UNITS.contains(&word.trim_end_matches(['.', ',', ';', ':', ')', '*']));
        let is_continuation =
            (is_thousands || is_unit) && joined.ends_with(|c: char| c.is_ascii_digit());
        joined.push(if is_continuation { '\u{a0}' } else { ' ' });
        joined.push_str(word);
    }
    joined
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::model::Report;

    impl Report {
        /// The page with ordinary spaces, for tests that look for text in it.
        pub(in crate::report) fn plain_html(&self) -> String {
            self.to_html().replace('\u{a0}', " ")
        }
    }

    #[test]
    fn only_numbers_in_text_change() {
        let page = "<p id=\"1 000\">1 234 567 in 2.5 ms, 3 sites</p><code>--keys 1 000</code>";
        assert_eq!(
            prevent_line_breaks(page).replace('\u{a0}', "_"),
            "<p id=\"1 000\">1_234_567 in 2.5_ms, 3 sites</p><code>--keys 1 000</code>"
        );
    }
}
