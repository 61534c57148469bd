//! Settings shared by all benchmarks. The whole set finishes within ten minutes, and `--quick`,
//! filters and saved baselines work as in any Criterion program.

mod virtual_time;

pub(crate) use virtual_time::VirtualTime;

use criterion::{Criterion, measurement::Measurement};
use std::{env, path::PathBuf, process::ExitCode, time::Duration};

/// Runs the group of benchmarks that the launcher names.
pub(crate) fn run(groups: &[(&str, fn())]) -> ExitCode {
    let requested_name = env::var("BENCH_GROUP").unwrap_or_default();
    let Some((_, run_group)) = groups.iter().find(|(group_name, _)| *group_name == requested_name)
    else {
        eprintln!("error: this program is started by the benchmarks; run `cargo bench`");
        return ExitCode::from(2);
    };
    run_group();
    ExitCode::SUCCESS
}

/// A directory for temporary files, inside Cargo's target directory.
pub(crate) fn temporary_directory() -> PathBuf {
    env::var_os("BENCH_TMPDIR").expect("the launcher sets it").into()
}

/// For benchmarks that measure real time.
pub(crate) fn wall_time_config() -> Criterion {
    with_default_sampling(Criterion::default())
}

/// Sample size and durations, for any measurement.
pub(crate) fn with_default_sampling<M: Measurement + 'static>(
    criterion: Criterion<M>,
) -> Criterion<M> {
    criterion
        .warm_up_time(Duration::from_millis(300))
        .measurement_time(Duration::from_millis(1_200))
        .sample_size(20)
        .nresamples(2_000)
        .without_plots()
}

/// For benchmarks that measure virtual time: exact, so that few samples suffice.
pub(crate) fn virtual_time_config() -> Criterion<VirtualTime> {
    with_default_sampling(Criterion::default().with_measurement(VirtualTime))
        .warm_up_time(Duration::from_millis(50))
        .measurement_time(Duration::from_millis(300))
        .sample_size(10)
}
