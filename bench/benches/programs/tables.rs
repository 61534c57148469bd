//! Prints saved results with the algorithms side by side.

use crate::settings;
use bench::report::benchmarks;
use std::{
    env,
    path::PathBuf,
    time::{Duration, SystemTime},
};

/// Prints the results that Criterion has saved since the time that the launcher names.
pub(crate) fn print() {
    let nanos = env::var("BENCH_SINCE").ok().and_then(|it| it.parse().ok());
    let since = SystemTime::UNIX_EPOCH + Duration::from_nanos(nanos.expect("the launcher sets it"));
    print!("{}", benchmarks::tables(&criterion_directory(), since));
}

/// Follows Criterion's own choice, which it does not export.
fn criterion_directory() -> PathBuf {
    if let Some(home) = env::var_os("CRITERION_HOME") {
        return home.into();
    }
    let built_in = || settings::temporary_directory().join("..");
    let target = env::var_os("CARGO_TARGET_DIR").map_or_else(built_in, PathBuf::from);
    target.join("criterion")
}
