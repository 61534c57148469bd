//! Formats fault specifications so that they parse back to the same value.

use super::{BadCertificate, Fault, FaultSpec, Part, Rate, When};
use alloc::format;
use core::{fmt, time::Duration};

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Decimal(u64::from(self.0), 10_000))?;
        f.write_str("%")
    }
}

/// Displays `.0 / .1` with as many decimal places as needed. `.1` is a power of ten.
struct Decimal(u64, u64);

impl fmt::Display for Decimal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (integer, fraction) = (self.0 / self.1, self.0 % self.1);
        if fraction == 0 {
            return write!(f, "{integer}");
        }
        let width = self.1.ilog10() as usize;
        let digits = format!("{fraction:0width$}");
        write!(f, "{integer}.{}", digits.trim_end_matches('0'))
    }
}

struct DisplayDuration(Duration);

impl fmt::Display for DisplayDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let nanos = u64::try_from(self.0.as_nanos()).unwrap_or(u64::MAX);
        match nanos {
            n if n >= 1_000_000_000 => write!(f, "{}s", Decimal(n, 1_000_000_000)),
            n if n >= 1_000_000 => write!(f, "{}ms", Decimal(n, 1_000_000)),
            n if n >= 1_000 => write!(f, "{}us", Decimal(n, 1_000)),
            n => write!(f, "{n}ns"),
        }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind().fmt(f)?;
        match self {
            Self::Drop(rate) | Self::Dup(rate) | Self::Reorder(rate) => write!(f, ":{rate}"),
            Self::Delay { mean, jitter } => {
                write!(f, ":{}±{}", DisplayDuration(*mean), DisplayDuration(*jitter))
            }
            Self::Cut(a, b) => write!(f, ":{a}-{b}"),
            Self::Chain | Self::Powerloss => Ok(()),
            Self::Slow(target, factor) => write!(f, ":{target}×{factor}"),
            Self::Skew { target, by: drift, behind } => {
                write!(f, ":{target}{}{}", if *behind { '-' } else { '+' }, DisplayDuration(*drift))
            }
            Self::Rot(target, part) => write!(
                f,
                ":{target}/{}",
                match part {
                    Part::Head => "head",
                    Part::Middle => "middle",
                    Part::Tail => "tail",
                    Part::HardState => "hardstate",
                }
            ),
            Self::Slowdisk(target, delay) => write!(f, ":{target}×{}", DisplayDuration(*delay)),
            Self::Badcert(target, defect) => write!(
                f,
                ":{target}/{}",
                match defect {
                    BadCertificate::Untrusted => "untrusted",
                    BadCertificate::Expired => "expired",
                    BadCertificate::WrongId => "wrong-id",
                    BadCertificate::WrongCluster => "wrong-cluster",
                }
            ),
            other => match other.target() {
                Some(target) => write!(f, ":{target}"),
                None => Ok(()),
            },
        }
    }
}

impl fmt::Display for FaultSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fault.fmt(f)?;
        match self.when {
            When::Start => {}
            When::At(start) => write!(f, "@{}", DisplayDuration(start))?,
            When::Nth(ordinal) => write!(f, "@{ordinal}")?,
        }
        match self.lasting {
            Some(duration) => write!(f, "+{}", DisplayDuration(duration)),
            None => Ok(()),
        }
    }
}
