//! Confidence intervals for the ratio of two series of runs, from Student's t distribution.
//!
//! Noise multiplies a figure, so the intervals are computed on logarithms. Unlike a bootstrap, they
//! can extend beyond the samples, which a high confidence from five runs requires.

use super::Estimate;
use std::f64::consts::FRAC_PI_2;

/// From this many samples on, the highest and the lowest fifth are trimmed (Yuen's method), so that
/// one disturbed run does not hide a difference. Fewer samples cannot spare the degrees of freedom.
const MIN_SAMPLES_TO_TRIM: usize = 8;

/// The ratio of two independent series. The interval misses the true ratio with probability
/// `alpha`. None unless both have two samples, and all samples are positive and finite.
pub(crate) fn ratio(samples: &[f64], base: &[f64], alpha: f64) -> Option<Estimate> {
    let (numerator, denominator) = (LogMean::of(samples)?, LogMean::of(base)?);
    let variance = numerator.variance + denominator.variance;
    // The Welch-Satterthwaite equation, because a change may also change the variance.
    let weight = |mean: &LogMean| mean.variance.powi(2) / f64::from(mean.degrees_of_freedom);
    let degrees_of_freedom = variance.powi(2) / (weight(&numerator) + weight(&denominator));
    let difference = LogMean {
        value: numerator.value - denominator.value,
        variance,
        degrees_of_freedom: degrees_of_freedom.round().max(1.0) as u32,
    };
    Some(difference.estimate(alpha))
}

/// Like [`ratio`], for samples that were measured in pairs. Noise that affects both runs of a pair
/// cancels.
pub(crate) fn paired_ratio(samples: &[f64], base: &[f64], alpha: f64) -> Option<Estimate> {
    assert_eq!(samples.len(), base.len(), "every sample has a partner");
    let ratios: Vec<_> = samples.iter().zip(base).map(|(sample, base)| sample / base).collect();
    Some(LogMean::of(&ratios)?.estimate(alpha))
}

/// The trimmed mean of logarithms.
struct LogMean {
    value: f64,
    /// The squared standard error.
    variance: f64,
    degrees_of_freedom: u32,
}

impl LogMean {
    fn of(samples: &[f64]) -> Option<Self> {
        let mut logs: Vec<_> = samples.iter().map(|sample| sample.ln()).collect();
        let count = logs.len();
        if count < 2 || !logs.iter().all(|log| log.is_finite()) {
            return None;
        }
        logs.sort_unstable_by(f64::total_cmp);
        let trim_count = if count < MIN_SAMPLES_TO_TRIM { 0 } else { count / 5 };
        let trimmed_logs = &logs[trim_count..count - trim_count];
        let degrees_of_freedom = trimmed_logs.len() - 1;
        // The variance of the kept samples alone would understate the error.
        let winsorized =
            logs.iter().map(|log| log.clamp(trimmed_logs[0], trimmed_logs[degrees_of_freedom]));
        let centre = winsorized.clone().sum::<f64>() / count as f64;
        let sum_of_squares: f64 = winsorized.map(|log| (log - centre).powi(2)).sum();
        Some(Self {
            value: trimmed_logs.iter().sum::<f64>() / trimmed_logs.len() as f64,
            variance: sum_of_squares / (trimmed_logs.len() * degrees_of_freedom) as f64,
            degrees_of_freedom: degrees_of_freedom as u32,
        })
    }

    fn estimate(&self, alpha: f64) -> Estimate {
        let margin = critical_value(self.degrees_of_freedom, alpha) * self.variance.sqrt();
        Estimate {
            value: self.value.exp(),
            interval: Some(((self.value - margin).exp(), (self.value + margin).exp())),
        }
    }
}

/// The value that |t| exceeds with probability `alpha`.
pub(crate) fn critical_value(degrees_of_freedom: u32, alpha: f64) -> f64 {
    // With t = √degrees · tan(angle), the density of the angle is proportional to cos^(degrees − 1).
    let area = |angle| cosine_integral(degrees_of_freedom - 1, angle);
    let target_area = (1.0 - alpha) * area(FRAC_PI_2);
    let (mut low, mut high) = (0.0, FRAC_PI_2);
    for _ in 0..40 {
        let middle = f64::midpoint(low, high);
        if area(middle) < target_area {
            low = middle;
        } else {
            high = middle;
        }
    }
    f64::from(degrees_of_freedom).sqrt() * high.tan()
}

/// The integral of cos^power from zero to `angle`, by the reduction formula.
fn cosine_integral(power: u32, angle: f64) -> f64 {
    let (sin, cos) = angle.sin_cos();
    let base_case = if power.is_multiple_of(2) { angle } else { sin };
    let powers = (2 + power % 2..=power).step_by(2).map(f64::from);
    powers.fold(base_case, |previous_integral, n| {
        (cos.powf(n - 1.0) * sin + (n - 1.0) * previous_integral) / n
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand_distr::{Distribution, LogNormal};
    use rand_pcg::Pcg64;

    #[test]
    fn critical_values_match_the_tables() {
        for (degrees_of_freedom, alpha, expected) in [
            (1, 0.05, 12.706),
            (2, 0.01, 9.925),
            (4, 0.05, 2.776),
            (7, 0.001, 5.408),
            (120, 0.05, 1.980),
        ] {
            let value = critical_value(degrees_of_freedom, alpha);
            assert!((value - expected).abs() < 1e-3, "{degrees_of_freedom}: {value}");
        }
    }

    #[test]
    fn intervals_have_their_nominal_coverage_with_unequal_variances() {
        let mut rng = Pcg64::new(1, 1);
        for estimate_ratio in [ratio, paired_ratio] {
            for run_count in [5, 10] {
                let misses = (0..2_000).filter(|_| {
                    let [steady_samples, noisy_samples] = [0.05, 0.15].map(|sigma| {
                        let noise = LogNormal::new(0.0, sigma).unwrap();
                        noise.sample_iter(&mut rng).take(run_count).collect::<Vec<f64>>()
                    });
                    let estimate = estimate_ratio(&steady_samples, &noisy_samples, 0.05).unwrap();
                    estimate.is_above(1.0) || estimate.is_below(1.0)
                });
                let misses = misses.count();
                assert!((70..=140).contains(&misses), "{run_count} runs: {misses}");
            }
        }
    }

    #[test]
    fn zero_infinite_and_single_samples_have_no_interval() {
        for samples in [&[1.0, 0.0][..], &[1.0, f64::INFINITY], &[1.0]] {
            assert_eq!(ratio(samples, &[1.0, 2.0], 0.05), None);
        }
    }
}
