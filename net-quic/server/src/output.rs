//! Standard output for results, standard error for everything else. If the reader closes the pipe
//! (`| head`), the command finishes its work, prints no error, and exits with its normal status.

use crate::{
    exit_status::{FAILED, refusal},
    stderr_queue,
};
use consensus_node_core::files;
use std::{
    fmt,
    io::{ErrorKind, Write as _, stderr, stdout},
    path::Path,
    process::exit,
};

/// Writes to standard output, ignoring a closed pipe.
pub fn write(text: fmt::Arguments<'_>) {
    let mut out = stdout().lock();
    match out.write_fmt(text).and_then(|()| out.flush()) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::BrokenPipe => {}
        Err(error) => {
            write_error(format_args!("error: cannot write the result: {error}\n"));
            stderr_queue::flush();
            exit(FAILED.into())
        }
    }
}

/// Writes to standard error, ignoring failures. In a node, this never blocks.
pub fn write_error(text: fmt::Arguments<'_>) {
    // There is no other place to report a failure.
    let _ = match stderr_queue::get() {
        Some(mut queue) => queue.write_all(text.to_string().as_bytes()),
        None => stderr().lock().write_fmt(text),
    };
}

/// Creates or replaces a file atomically.
///
/// # Errors
/// A refusal that names the file.
pub fn write_file(path: &Path, text: &str) -> anyhow::Result<()> {
    files::write(path, text.as_bytes())
        .map_err(|error| refusal(format!("cannot write {}: {error}", path.display())))
}

/// Like `print!`, but does not panic on a closed pipe.
#[doc(hidden)]
#[macro_export]
macro_rules! show {
    ($($text:tt)*) => { $crate::output::write(format_args!($($text)*)) };
}

/// Like `println!`, but does not panic on a closed pipe.
#[doc(hidden)]
#[macro_export]
macro_rules! showln {
    () => { $crate::output::write(format_args!("\n")) };
    ($($text:tt)*) => { $crate::output::write(format_args!("{}\n", format_args!($($text)*))) };
}

/// Like `eprint!`, but does not panic on a closed pipe.
#[doc(hidden)]
#[macro_export]
macro_rules! eshow {
    ($($text:tt)*) => { $crate::output::write_error(format_args!($($text)*)) };
}

/// Like `eprintln!`, but does not panic on a closed pipe.
#[doc(hidden)]
#[macro_export]
macro_rules! eshowln {
    ($($text:tt)*) => { $crate::output::write_error(format_args!("{}\n", format_args!($($text)*))) };
}

pub use crate::{eshow, eshowln, show, showln};
