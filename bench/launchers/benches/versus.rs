//! Ends `cargo bench` with the algorithms side by side. Measures nothing itself.

mod launcher;

use launcher::session;
use std::time::SystemTime;

fn main() {
    let since = session::started_at().unwrap_or_else(|| {
        if session::is_measuring() {
            println!("Saved results, possibly of earlier runs and older code; `cargo bench` measures again:");
        }
        SystemTime::UNIX_EPOCH
    });
    launcher::print_tables(since);
}
