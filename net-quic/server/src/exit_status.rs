//! Exit statuses on which scripts rely, and the error line that explains them.

use std::{fmt, process::ExitCode};

/// Success.
pub const DONE: u8 = 0;
/// A run failed, a check found a violation, or a log is damaged.
pub const FAILED: u8 = 1;
/// The command cannot run: bad arguments, or a missing prerequisite.
pub const REFUSED: u8 = 2;
/// Interrupted from the keyboard, as shells report it.
pub const INTERRUPTED: u8 = 130;

/// An error for a command that cannot run as given. The process exits with status 2.
///
/// The message is one line with the cause and the remedy.
#[derive(Debug)]
pub struct Refusal(pub String);

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Refusal {}

/// Wraps a message in a [`Refusal`].
pub fn refusal(message: impl Into<String>) -> anyhow::Error {
    anyhow::Error::new(Refusal(message.into()))
}

/// Turns any error into a [`Refusal`], with its causes in the one line.
pub fn refused(error: impl Into<anyhow::Error>) -> anyhow::Error {
    refusal(one_line(&error.into()))
}

/// An error and its causes in one line.
pub fn one_line(error: &anyhow::Error) -> String {
    let mut messages: Vec<String> = Vec::new();
    for cause in error.chain() {
        let text = cause.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
        // Many errors repeat the text of their source.
        if messages.last().is_none_or(|last_message| !last_message.ends_with(&text)) {
            messages.push(text);
        }
    }
    messages.join(": ")
}

/// Prints an error, if there is one, flushes a node's log, and returns the exit status.
pub fn status(result: anyhow::Result<u8>) -> ExitCode {
    let status = match result {
        Ok(status) => ExitCode::from(status),
        Err(error) => {
            crate::output::eshowln!("error: {}", one_line(&error));
            let is_refusal = error.chain().any(|cause| cause.is::<Refusal>());
            ExitCode::from(if is_refusal { REFUSED } else { FAILED })
        }
    };
    crate::stderr_queue::flush();
    status
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::Context as _;

    #[test]
    fn an_error_and_its_causes_are_one_line() {
        let error = Err::<(), _>(refusal("port 7 is in use\nby another"))
            .context("node 2 cannot start")
            .expect_err("it is an error");
        assert_eq!(one_line(&error), "node 2 cannot start: port 7 is in use by another");
    }

    #[test]
    fn cause_repeated_by_its_error_is_printed_once() {
        #[derive(Debug)]
        struct RepeatsSource(std::io::Error);
        impl fmt::Display for RepeatsSource {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "reading a key: {}", self.0)
            }
        }
        impl std::error::Error for RepeatsSource {
            fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
                Some(&self.0)
            }
        }
        let error = anyhow::Error::new(RepeatsSource(std::io::Error::other("denied")));
        assert_eq!(one_line(&error), "reading a key: denied");
    }
}
