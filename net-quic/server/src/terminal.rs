//! Terminal capabilities of standard error.

use std::{env, ffi::OsStr, io::IsTerminal as _};

/// The capabilities of a terminal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Terminal {
    /// Whether lines can be redrawn, as for a progress bar.
    pub(crate) supports_progress_bars: bool,
    /// Whether to use colours; see <https://no-color.org>.
    pub(crate) has_colours: bool,
}

impl Terminal {
    /// Standard error of this process.
    pub(crate) fn of_stderr() -> Self {
        let (term, no_color) = (env::var_os("TERM"), env::var_os("NO_COLOR"));
        Self::new(std::io::stderr().is_terminal(), term.as_deref(), no_color.as_deref())
    }

    fn new(is_terminal: bool, term: Option<&OsStr>, no_color: Option<&OsStr>) -> Self {
        // `dumb` is set by editors' shells and by consoles without cursor control.
        let supports_progress_bars = is_terminal && term.is_none_or(|term| term != "dumb");
        Self {
            supports_progress_bars,
            has_colours: supports_progress_bars && no_color.is_none_or(OsStr::is_empty),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_and_colours_are_for_terminals_that_can_show_them() {
        for (is_terminal, term, no_color, expects_bars, expects_colours) in [
            (true, Some("xterm"), None, true, true),
            (true, None, Some(""), true, true),
            (true, Some("xterm"), Some("1"), true, false),
            (true, Some("dumb"), None, false, false),
            (false, Some("xterm"), None, false, false),
        ] {
            let [term_value, no_color_value] = [term, no_color].map(|value| value.map(OsStr::new));
            let terminal = Terminal::new(is_terminal, term_value, no_color_value);
            let capabilities = (terminal.supports_progress_bars, terminal.has_colours);
            assert_eq!(capabilities, (expects_bars, expects_colours), "{term:?}, {no_color:?}");
        }
    }
}
