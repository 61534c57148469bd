//! The option of a variant that concerns its clients: they, not the nodes, retry aborted transactions.

use super::{Defaults, Options};
use consensus_core::Algorithm as _;

const BACKOFF_OPTION: &str = "backoff";
const NO_BACKOFF: &str = "none";

/// Removes the clients' option and returns its value. Paxos has an option of the same name.
fn remove_backoff(algorithm: &str, options: &mut Options) -> Option<String> {
    match algorithm {
        twophase::TwoPhase::NAME | threephase::ThreePhase::NAME => options.remove(BACKOFF_OPTION),
        _ => None,
    }
}

/// Moves the clients' options out of `options`, checks them, and drops their defaults.
pub(super) fn split_off(
    algorithm: &str,
    options: &mut Options,
    defaults: Defaults,
) -> Result<Options, String> {
    match remove_backoff(algorithm, options).as_deref() {
        Some(_) if defaults == Defaults::Keep => Err(format!(
            "{algorithm}'s backoff applies only to the clients of `cluster`; remove it"
        )),
        None | Some("exponential") => Ok(Options::new()),
        Some(NO_BACKOFF) => Ok([(BACKOFF_OPTION.to_owned(), NO_BACKOFF.to_owned())].into()),
        Some(value) => Err(format!("{algorithm}'s backoff is exponential|none, but got `{value}`")),
    }
}

/// The options without those of the clients.
pub(crate) fn node_options(algorithm: &str, options: &Options) -> Options {
    let mut options = options.clone();
    remove_backoff(algorithm, &mut options);
    options
}

/// Whether clients pause and retry after an abort.
pub(crate) fn backs_off(options: &Options) -> bool {
    options.get(BACKOFF_OPTION).is_none_or(|policy| policy != NO_BACKOFF)
}
