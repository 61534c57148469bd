//! Ends `cargo bench` with a summary. Alone, it first prints all saved results. Measures nothing itself.

mod launcher;

use launcher::session;
use std::time::SystemTime;

fn main() {
    let since = session::started_at().unwrap_or_else(|| {
        if session::is_measuring() {
            println!("Saved results, possibly of earlier runs and older code; `cargo bench` measures again:");
        }
        // In a session, each benchmark program has printed its own tables.
        launcher::print_tables(SystemTime::UNIX_EPOCH);
        SystemTime::UNIX_EPOCH
    });
    launcher::print_summary(since);
}
