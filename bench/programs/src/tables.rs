//! Prints saved results with the algorithms side by side.

use bench::report::benchmarks;
use std::{
    env,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

/// Prints the results that Criterion has saved since the time that the launcher names.
pub(crate) fn print() {
    print_saved(benchmarks::tables);
}

/// Prints the summary of the same results.
pub(crate) fn print_summary() {
    print_saved(benchmarks::summary);
}

fn print_saved(render: fn(&Path, SystemTime) -> String) {
    let since_unix_nanos = env::var("BENCH_SINCE").ok().and_then(|value| value.parse().ok());
    let since = SystemTime::UNIX_EPOCH
        + Duration::from_nanos(since_unix_nanos.expect("the launcher sets it"));
    let directory = PathBuf::from(env::var_os("CRITERION_HOME").expect("the launcher sets it"));
    print!("{}", render(&directory, since));
}
