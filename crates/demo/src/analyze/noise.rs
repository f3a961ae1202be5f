//! Estimates noise: the difference between two measurements that random variation can explain.

/// The accepted chance of mistaking noise for a difference.
const ERROR_PROBABILITY: f64 = 0.05;

/// A measured value and its precision.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Estimate {
    pub value: f64,
    /// `None` if there are too few samples.
    pub error: Option<StandardError>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct StandardError {
    /// The error as a fraction of the value.
    pub relative: f64,
    /// The degrees of freedom.
    pub freedom: f64,
}

impl Estimate {
    /// Returns the mean of one or more independent samples.
    pub fn mean_of(samples: &[f64]) -> Estimate {
        let count = samples.len() as f64;
        let value = samples.iter().sum::<f64>() / count;
        if samples.len() < 2 {
            return Estimate { value, error: None };
        }
        let freedom = count - 1.0;
        let variance = squared_relative_deviations(samples) / freedom;
        Estimate { value, error: Some(StandardError { relative: (variance / count).sqrt(), freedom }) }
    }

    /// Returns the absolute difference from `other` that noise can explain in one of several `comparisons`. This is
    /// Welch's interval with Bonferroni's correction.
    pub fn difference_noise(self, other: Estimate, comparisons: usize) -> Option<f64> {
        let error_a = self.error?.relative * self.value;
        let error_b = other.error?.relative * other.value;
        // Independent errors combine as √(a² + b²).
        let error = error_a.hypot(error_b);
        if error == 0.0 {
            return Some(0.0);
        }
        // The Welch–Satterthwaite equation gives the degrees of freedom of the combined error.
        let freedom = error.powi(4) / (error_a.powi(4) / self.error?.freedom + error_b.powi(4) / other.error?.freedom);
        // Each comparison is another chance to mistake noise for a difference, so they share the accepted probability.
        let probability = ERROR_PROBABILITY / comparisons as f64;
        Some(student_t(probability, freedom) * error)
    }

    /// Returns the noise of the ratio `self / other`, as a fraction of that ratio.
    pub fn ratio_noise(self, other: Estimate) -> Option<f64> {
        // Relative errors combine in a ratio as absolute errors do in a difference.
        let numerator = Estimate { value: 1.0, ..self };
        let denominator = Estimate { value: 1.0, ..other };
        numerator.difference_noise(denominator, 1)
    }
}

/// Sums the squares of the values' deviations from their mean, each as a fraction of that mean.
pub(super) fn squared_relative_deviations(values: &[f64]) -> f64 {
    let mean = values.iter().sum::<f64>() / values.len() as f64;
    if mean > 0.0 { values.iter().map(|value| (value / mean - 1.0).powi(2)).sum() } else { 0.0 }
}

/// Returns the two-sided critical value of Student's t-distribution: the value that |t| exceeds with `probability`.
///
/// The density is integrated numerically. Substituting `t = sqrt(freedom) / tan(angle)` maps the infinite range of |t|
/// to angles from 0 to π/2, with the tail at 0. The density is then proportional to `sin(angle) ^ (freedom - 1)`.
pub(super) fn student_t(probability: f64, freedom: f64) -> f64 {
    const STEPS: u32 = 2000;
    /// With more degrees of freedom, the distribution hardly changes.
    const MAX_FREEDOM: f64 = 200.0;

    let freedom = freedom.min(MAX_FREEDOM);
    let step = std::f64::consts::FRAC_PI_2 / f64::from(STEPS);
    let midpoints = (0..STEPS).map(|index| (f64::from(index) + 0.5) * step);
    let areas = midpoints.map(|angle| angle.sin().powf(freedom - 1.0));

    // Advance from the tail until the steps cover `probability` of the total area.
    let mut remaining_area = probability * areas.clone().sum::<f64>();
    let mut angle = 0.0;
    for area in areas {
        if remaining_area < area {
            angle += step * (remaining_area / area);
            break;
        }
        angle += step;
        remaining_area -= area;
    }
    freedom.sqrt() / angle.tan()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn student_t_matches_the_tables() {
        for (probability, freedom, t) in
            [(0.05, 1.0, 12.706), (0.05, 4.0, 2.776), (0.001, 2.0, 31.6), (0.05, 1e6, 1.96)]
        {
            assert!((student_t(probability, freedom) / t - 1.0).abs() < 0.01, "{probability}, {freedom}");
        }
    }

    #[test]
    fn noise_combines_both_errors_and_grows_with_the_comparisons() {
        // The standard errors are 3 and 4, which combine to 5 with 4 degrees of freedom.
        let estimate = |value, relative, freedom| Estimate { value, error: Some(StandardError { relative, freedom }) };
        let noise = |count| estimate(30.0, 0.1, 1.44).difference_noise(estimate(20.0, 0.2, 2.56), count).unwrap();
        assert_eq!([1, 5].map(noise).map(f64::round), [14.0, 23.0]);
    }
}
