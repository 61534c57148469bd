//! Medians with confidence intervals.
//!
//! Repeated runs are few and not normally distributed, so the interval of a median comes from order
//! statistics, which assume no distribution. Ratios use the percentile bootstrap of \[Efron79\],
//! which claims too much certainty for few samples. Ranks and regressions are therefore decided
//! with Student's t distribution instead.

pub(crate) mod student;

use rand::RngExt;
use rand_pcg::Pcg64;

/// Number of resamples for an interval; the error of its ends is then small compared with the interval.
const RESAMPLES: usize = 4_000;

/// A figure with its confidence interval.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Estimate {
    /// The figure, from the samples themselves.
    pub value: f64,
    /// Its confidence interval; none for a single sample.
    pub interval: Option<(f64, f64)>,
}

impl Estimate {
    /// Whether the whole interval lies above `bound`: false when there is no interval.
    #[must_use]
    pub fn is_above(&self, bound: f64) -> bool {
        self.interval.is_some_and(|(low, _)| low > bound)
    }

    /// Whether the whole interval lies below `bound`: false when there is no interval.
    #[must_use]
    pub fn is_below(&self, bound: f64) -> bool {
        self.interval.is_some_and(|(_, high)| high < bound)
    }
}

/// The median; for an even number of samples the mean of the middle two. None without samples.
#[must_use]
pub fn median(samples: &[f64]) -> Option<f64> {
    let mut sorted = samples.to_vec();
    median_in_place(&mut sorted)
}

fn median_in_place(samples: &mut [f64]) -> Option<f64> {
    if samples.is_empty() {
        return None;
    }
    samples.sort_unstable_by(f64::total_cmp);
    let middle = samples.len() / 2;
    Some(if samples.len() % 2 == 1 {
        samples[middle]
    } else {
        f64::midpoint(samples[middle - 1], samples[middle])
    })
}

/// The median of `samples` with an interval of at least the given `confidence`, such as 0.95. None
/// without samples. If they are too few for that confidence (under six for 0.95), the interval is
/// their range. The seed has no effect.
///
/// # Panics
/// When `confidence` does not lie between 0 and 1.
#[must_use]
pub fn estimate(samples: &[f64], confidence: f64, _seed: u64) -> Option<Estimate> {
    let mut sorted = samples.to_vec();
    let value = median_in_place(&mut sorted)?;
    let interval = (sorted.len() > 1).then(|| {
        let excluded = excluded_per_side(sorted.len(), confidence);
        (sorted[excluded], sorted[sorted.len() - 1 - excluded])
    });
    Some(Estimate { value, interval })
}

/// How many of the lowest and of the highest samples an interval of the median may exclude. It
/// misses if no more than that many fall on one side of the median, which is a binomial tail.
fn excluded_per_side(sample_count: usize, confidence: f64) -> usize {
    assert!(confidence > 0.0 && confidence < 1.0, "confidence {confidence}");
    // A logarithm, because 2⁻ⁿ underflows for many samples.
    let mut log_probability = -(sample_count as f64);
    let mut tail = log_probability.exp2();
    let allowed_counts = (1..sample_count / 2).take_while(|count| {
        log_probability += ((sample_count + 1 - count) as f64 / *count as f64).log2();
        tail += log_probability.exp2();
        2.0 * tail <= 1.0 - confidence
    });
    allowed_counts.count()
}

/// The median of `samples` divided by that of `base`, with an interval of the given `confidence`. The two
/// sides are resampled independently. None when either is empty or `base`'s median is zero.
///
/// # Panics
/// When `confidence` does not lie between 0 and 1.
#[must_use]
pub fn ratio(samples: &[f64], base: &[f64], confidence: f64, seed: u64) -> Option<Estimate> {
    ratio_of(median_in_place, samples, base, confidence, seed)
}

/// Like [`ratio`], for means. Suits additive figures of which a few may be zero.
///
/// # Panics
/// When `confidence` does not lie between 0 and 1.
#[must_use]
pub fn ratio_of_means(
    samples: &[f64],
    base: &[f64],
    confidence: f64,
    seed: u64,
) -> Option<Estimate> {
    ratio_of(mean, samples, base, confidence, seed)
}

fn mean(samples: &mut [f64]) -> Option<f64> {
    let sum: f64 = samples.iter().sum();
    (!samples.is_empty()).then(|| sum / samples.len() as f64)
}

fn ratio_of(
    statistic: fn(&mut [f64]) -> Option<f64>,
    samples: &[f64],
    base: &[f64],
    confidence: f64,
    seed: u64,
) -> Option<Estimate> {
    let denominator = statistic(&mut base.to_vec())?;
    let value = statistic(&mut samples.to_vec())? / denominator;
    if denominator == 0.0 {
        return None;
    }
    let mut resampler = Resampler::new(seed);
    let interval = (samples.len() > 1 && base.len() > 1).then(|| {
        percentile_interval(
            || {
                let (numerator, resampled_base) = (
                    resampler.draw_statistic(statistic, samples),
                    resampler.draw_statistic(statistic, base),
                );
                // Both are infinite, such as two outages that never ended, which is no difference.
                if numerator.is_infinite() && resampled_base.is_infinite() {
                    1.0
                } else {
                    numerator / resampled_base
                }
            },
            confidence,
        )
    });
    Some(Estimate { value, interval })
}

struct Resampler {
    rng: Pcg64,
    samples: Vec<f64>,
}

impl Resampler {
    fn new(seed: u64) -> Self {
        Self { rng: Pcg64::new(u128::from(seed), 0), samples: Vec::new() }
    }

    fn draw_statistic(&mut self, statistic: fn(&mut [f64]) -> Option<f64>, samples: &[f64]) -> f64 {
        self.samples.clear();
        let picks = (0..samples.len()).map(|_| samples[self.rng.random_range(0..samples.len())]);
        self.samples.extend(picks);
        statistic(&mut self.samples).expect("as many as there are samples")
    }
}

fn percentile_interval(mut draw_statistic: impl FnMut() -> f64, confidence: f64) -> (f64, f64) {
    assert!(confidence > 0.0 && confidence < 1.0, "confidence {confidence}");
    let mut statistics: Vec<f64> = (0..RESAMPLES).map(|_| draw_statistic()).collect();
    statistics.sort_unstable_by(f64::total_cmp);
    let tail_count = ((1.0 - confidence) / 2.0 * RESAMPLES as f64) as usize;
    (statistics[tail_count], statistics[RESAMPLES - 1 - tail_count])
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand_distr::{Distribution, LogNormal};

    #[test]
    fn the_median_is_the_middle() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[3.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median(&[4.0, 1.0, 2.0, 3.0]), Some(2.5));
    }

    #[test]
    fn single_sample_has_no_interval() {
        let estimate = estimate(&[5.0], 0.95, 1).unwrap();
        assert_eq!(estimate, Estimate { value: 5.0, interval: None });
        assert!(!estimate.is_above(1.0) && !estimate.is_below(10.0));
    }

    #[test]
    fn intervals_achieve_about_their_nominal_coverage() {
        // Skewed on purpose; the true median is 1.
        let noise = LogNormal::new(0.0, 0.5).unwrap();
        let mut rng = Pcg64::new(3, 3);
        let covering_intervals = (0..300)
            .filter(|seed| {
                let samples: Vec<f64> = (0..15).map(|_| noise.sample(&mut rng)).collect();
                let (low, high) = estimate(&samples, 0.9, *seed).unwrap().interval.unwrap();
                low <= 1.0 && 1.0 <= high
            })
            .count();
        assert!((250..=297).contains(&covering_intervals), "{covering_intervals} of 300");
    }

    #[test]
    fn doubled_samples_differ_and_equal_samples_do_not() {
        let base = [100.0, 103.0, 98.0, 101.0, 99.0, 102.0];
        let doubled_samples: Vec<f64> = base.iter().map(|x| 2.0 * x).collect();
        assert!(ratio(&doubled_samples, &base, 0.95, 1).unwrap().is_above(1.9));
        let self_ratio = ratio(&base, &base, 0.95, 1).unwrap();
        assert!(!self_ratio.is_above(1.0) && !self_ratio.is_below(1.0), "{self_ratio:?}");
        assert_eq!(ratio(&base, &[0.0, 0.0], 0.95, 1), None);
    }

    #[test]
    fn mean_reveals_a_difference_that_the_median_hides() {
        let base = [100.0; 10];
        let mut stalled_samples = base;
        stalled_samples[..4].fill(0.0);
        assert_eq!(ratio(&stalled_samples, &base, 0.95, 1).unwrap().value, 1.0);
        let mean_ratio = ratio_of_means(&stalled_samples, &base, 0.95, 1).unwrap();
        assert!(mean_ratio.value == 0.6 && mean_ratio.is_below(0.95), "{mean_ratio:?}");
    }

    #[test]
    fn the_interval_of_a_median_is_the_narrowest_with_its_coverage() {
        for count in 6..=14_u32 {
            // Each bit says on which side of the true median a sample falls.
            let coverage = |excluded: u32| {
                let covered = (0..1_u32 << count)
                    .filter(|sides| (excluded + 1..count - excluded).contains(&sides.count_ones()));
                covered.count() as f64 / f64::from(1_u32 << count)
            };
            let samples: Vec<_> = (0..count).map(f64::from).collect();
            let (low, high) = estimate(&samples, 0.95, 0).unwrap().interval.unwrap();
            assert_eq!(low + high, f64::from(count - 1));
            assert!(coverage(low as u32) >= 0.95 && coverage(low as u32 + 1) < 0.95, "{count}");
        }
    }
}
