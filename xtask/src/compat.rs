//! Converters for facts that a released type or trait provides only as text.

use rustix::io::Errno;

/// Name prefixes of the records that hold a node's term, promise, vote or decision, in any
/// protocol.
const HARD_STATE_PREFIXES: [&str; 6] =
    ["HardState", "Promised", "Decided", "Prepared", "Voted", "Elected"];

/// Whether the `Debug` output of a record is that of a hard state. `Algorithm` does not classify
/// its records, and a registry may hold algorithms of other crates.
pub(crate) fn is_hard_state(record_text: &str) -> bool {
    HARD_STATE_PREFIXES.iter().any(|prefix| record_text.starts_with(prefix))
}

/// Whether a message quotes an error by which the real machine has run out of a resource. The panic
/// or error of a simulated program arrives only as text. Simulated errors have no error number, so
/// they never match.
pub(crate) fn reports_exhaustion(message: &str) -> bool {
    let exhaustion_errors = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::NOSPC, Errno::DQUOT];
    exhaustion_errors.iter().any(|errno| message.contains(&errno.to_string()))
}
