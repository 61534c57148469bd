//! Raft elections: outages, split votes, wide-area clusters.

use super::measure::RowMeasurement;
use bench::harness::election::{Election, split_probability, splits};
use std::time::Duration;

/// Elections per row of outage times.
const OUTAGE_SAMPLES: u64 = 1_000;
/// First elections per split vote rate.
const SPLIT_VOTE_SAMPLES: u64 = 4_000;
/// Elections per row of the wide-area table.
const WIDE_AREA_SAMPLES: u64 = 2_000;

fn parse<T: std::str::FromStr>(word: &str) -> Option<T> {
    word.parse().ok()
}

/// Outages in milliseconds, ascending. Infinite if no new leader was elected.
fn sorted_outages_ms(election: &Election, sample_count: u64) -> Result<Vec<f64>, String> {
    let outages = (0..sample_count).map(|seed| {
        let outage = election.outage(seed)?;
        Ok(outage.map_or(f64::INFINITY, |outage| outage.as_secs_f64() * 1e3))
    });
    let mut outages = outages.collect::<Result<Vec<f64>, String>>()?;
    outages.sort_unstable_by(f64::total_cmp);
    Ok(outages)
}

/// The `fraction` quantile of `sorted_values`, by nearest rank.
fn quantile(sorted_values: &[f64], fraction: f64) -> f64 {
    let rank = (sorted_values.len() as f64 * fraction).ceil() as usize;
    sorted_values[rank.clamp(1, sorted_values.len()) - 1]
}

/// `MIN MAX`, the election timeout in milliseconds: quantiles of outages.
pub(super) fn measure_outages(args: &[&str]) -> RowMeasurement {
    let [timeout_min_ms, timeout_max_ms] = args else {
        return None;
    };
    let (timeout_min_ms, timeout_max_ms) = (parse(timeout_min_ms)?, parse(timeout_max_ms)?);
    let timeout = Duration::from_millis(timeout_min_ms)..=Duration::from_millis(timeout_max_ms);
    let outages = sorted_outages_ms(&Election::published(timeout), OUTAGE_SAMPLES);
    let quantiles = [0.1, 0.5, 0.9, 0.99, 1.0];
    Some(
        outages.map(|sorted_values| {
            quantiles.map(|fraction| quantile(&sorted_values, fraction)).to_vec()
        }),
    )
}

/// `SERVERS ALIVE SHARE`: the predicted and the measured probability of a split vote.
pub(super) fn measure_split_votes(args: &[&str]) -> RowMeasurement {
    let [server_count, alive_count, delay_fraction] = args else {
        return None;
    };
    let (server_count, alive_count, delay_fraction) =
        (parse(server_count)?, parse(alive_count)?, parse(delay_fraction)?);
    let split_count = (0..SPLIT_VOTE_SAMPLES)
        .map(|seed| splits(server_count, alive_count, delay_fraction, seed).map(u32::from))
        .sum::<Result<u32, String>>();
    Some(split_count.map(|split_count| {
        let simulated_probability = f64::from(split_count) / SPLIT_VOTE_SAMPLES as f64;
        vec![split_probability(server_count, alive_count, delay_fraction), simulated_probability]
    }))
}

/// `DOWN`: the mean and 99.9th percentile outage in a wide-area cluster, with that many servers
/// down besides the leader.
pub(super) fn measure_wide_area(args: &[&str]) -> RowMeasurement {
    let [down_count] = args else { return None };
    let ms = Duration::from_millis;
    let election = Election {
        servers: 5,
        down: parse(down_count)?,
        ineligible: 0,
        timeout: ms(300)..=ms(600),
        delay: ms(30)..=ms(40),
        sync: Duration::ZERO,
        cutoff: Duration::from_secs(60),
    };
    Some(sorted_outages_ms(&election, WIDE_AREA_SAMPLES).map(|sorted_values| {
        let mean = sorted_values.iter().sum::<f64>() / sorted_values.len() as f64;
        vec![mean, quantile(&sorted_values, 0.999)]
    }))
}
