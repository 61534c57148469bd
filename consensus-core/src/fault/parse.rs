//! Parses fault specifications.

use super::{BadCertificate, Fault, FaultError, FaultKind, FaultSpec, Part, Rate, Target, When};
use crate::quantity;
use alloc::{format, string::ToString};
use core::{str::FromStr, time::Duration};

impl FromStr for FaultSpec {
    type Err = FaultError;

    fn from_str(text: &str) -> Result<Self, FaultError> {
        // Keywords and units are case-insensitive. No two differ only in case.
        let text = text.trim().to_lowercase();
        let text = text.as_str();
        let (fault_text, schedule) = match text.split_once('@') {
            Some((fault_text, schedule)) => (fault_text, Some(schedule)),
            None => (text, None),
        };
        let (keyword, arguments) = match fault_text.split_once(':') {
            Some((keyword, arguments)) => (keyword, arguments),
            None => (fault_text, ""),
        };
        let kind: FaultKind = keyword.trim().parse()?;
        let fault = parse_fault(kind, arguments.trim())?;
        let (when, fault_duration) = match schedule
            .map(|schedule| schedule.split_once('+').unwrap_or((schedule, "")))
        {
            None => (When::Start, None),
            Some((start_text, fault_duration)) => {
                let accepts_ordinal = matches!(kind, FaultKind::Eio | FaultKind::Enospc);
                let when = match start_text.trim().parse() {
                    Ok(ordinal) if accepts_ordinal && ordinal > 0 => When::Nth(ordinal),
                    _ => When::At(duration(start_text)?),
                };
                let fault_duration = (!fault_duration.is_empty()).then(|| duration(fault_duration));
                (when, fault_duration.transpose()?)
            }
        };
        Ok(Self { fault, when, lasting: fault_duration })
    }
}

fn parse_fault(kind: FaultKind, text: &str) -> Result<Fault, FaultError> {
    let bad_arguments =
        |example| FaultError::Arguments { given: text.to_string(), kind, shape: example };
    let parse_target = |example| match text {
        "" => Err(bad_arguments(example)),
        text => text.parse::<Target>(),
    };
    let without_arguments = |fault, example| {
        if text.is_empty() { Ok(fault) } else { Err(bad_arguments(example)) }
    };
    // Accept the letter `x` for `×`, which most keyboards lack.
    let split_at_times_sign = || text.split_once('×').or_else(|| text.rsplit_once('x'));
    Ok(match kind {
        FaultKind::Drop => Fault::Drop(rate(text)?),
        FaultKind::Dup => Fault::Dup(rate(text)?),
        FaultKind::Reorder => Fault::Reorder(rate(text)?),
        FaultKind::Delay => {
            let (mean, jitter) =
                text.split_once('±').or_else(|| text.split_once("+-")).unwrap_or((text, "0ms"));
            Fault::Delay { mean: duration(mean)?, jitter: duration(jitter)? }
        }
        FaultKind::Cut => {
            let (a, b) = text.split_once('-').ok_or_else(|| bad_arguments("cut:1-2"))?;
            let (a, b): (Target, Target) = (a.parse()?, b.parse()?);
            if a == b {
                return Err(bad_arguments("cut:1-2"));
            }
            Fault::Cut(a, b)
        }
        FaultKind::Isolate => Fault::Isolate(parse_target("isolate:2")?),
        FaultKind::Deaf => Fault::Deaf(parse_target("deaf:2")?),
        FaultKind::Mute => Fault::Mute(parse_target("mute:2")?),
        FaultKind::Star => Fault::Star(parse_target("star:2")?),
        FaultKind::Chain => without_arguments(Fault::Chain, "chain")?,
        FaultKind::Kill => Fault::Kill(parse_target("kill:leader@3s")?),
        FaultKind::Restart => Fault::Restart(parse_target("restart:2@5s")?),
        FaultKind::Powerloss => without_arguments(Fault::Powerloss, "powerloss@3s")?,
        FaultKind::Pause => Fault::Pause(parse_target("pause:leader@3s+1s")?),
        FaultKind::Slow => match split_at_times_sign() {
            None => Fault::Slow(parse_target("slow:2×10")?, 10),
            Some((target, factor)) => match factor.parse() {
                Ok(factor) if factor > 0 => Fault::Slow(target.parse()?, factor),
                _ => return Err(bad_arguments("slow:2×10")),
            },
        },
        FaultKind::Skew => {
            parse_skew(text).ok_or_else(|| bad_arguments("skew:2+50ms (gained per second)"))??
        }
        FaultKind::Torn => Fault::Torn(parse_target("torn:2")?),
        FaultKind::Lost => Fault::Lost(parse_target("lost:2")?),
        FaultKind::Rot => {
            let (target, log_part) = text.split_once('/').unwrap_or((text, "middle"));
            let log_part = match log_part {
                "head" => Part::Head,
                "middle" => Part::Middle,
                "tail" => Part::Tail,
                "hardstate" => Part::HardState,
                _ => return Err(bad_arguments("rot:2/head, middle, tail or hardstate")),
            };
            Fault::Rot(target.parse()?, log_part)
        }
        FaultKind::Misdirect => Fault::Misdirect(parse_target("misdirect:2")?),
        FaultKind::Eio => Fault::Eio(parse_target("eio:2@7")?),
        FaultKind::Enospc => Fault::Enospc(parse_target("enospc:2@7")?),
        FaultKind::Slowdisk => match split_at_times_sign() {
            None => Fault::Slowdisk(parse_target("slowdisk:2×50ms")?, Duration::from_millis(100)),
            Some((target, delay)) => Fault::Slowdisk(target.parse()?, duration(delay)?),
        },
        FaultKind::Wipe => Fault::Wipe(parse_target("wipe:2")?),
        FaultKind::Badcert => {
            let example = "badcert:2/untrusted, expired, wrong-id or wrong-cluster";
            let (target, defect) = text.split_once('/').ok_or_else(|| bad_arguments(example))?;
            let defect = match defect {
                "untrusted" => BadCertificate::Untrusted,
                "expired" => BadCertificate::Expired,
                "wrong-id" => BadCertificate::WrongId,
                "wrong-cluster" => BadCertificate::WrongCluster,
                _ => return Err(bad_arguments(example)),
            };
            Fault::Badcert(target.parse()?, defect)
        }
        FaultKind::Garbage => Fault::Garbage(parse_target("garbage:2")?),
        FaultKind::Slowloris => Fault::Slowloris(parse_target("slowloris:2")?),
        FaultKind::Add => match parse_target("add:4@2s")? {
            new_node @ Target::Node(_) => Fault::Add(new_node),
            _ => return Err(bad_arguments("add:4@2s")),
        },
        FaultKind::Remove => Fault::Remove(parse_target("remove:2@3s")?),
        FaultKind::Readmit => Fault::Readmit(parse_target("readmit:2@4s")?),
        FaultKind::Transfer => Fault::Transfer(parse_target("transfer:leader@2s")?),
    })
}

fn parse_skew(text: &str) -> Option<Result<Fault, FaultError>> {
    let sign_offset = text.find(['+', '±', '-'])?;
    let (target, drift) = text.split_at(sign_offset);
    let is_behind = drift.starts_with('-');
    let drift = drift.trim_start_matches(['+', '±', '-']);
    Some(
        target
            .parse()
            .and_then(|target| Ok(Fault::Skew { target, by: duration(drift)?, behind: is_behind })),
    )
}

/// Parses a [duration](quantity::duration) such as `150ms`, `1.5s` or `2min`. Also accepts `2m` for
/// minutes.
///
/// # Errors
/// If the text has none of these forms.
#[doc(hidden)]
pub fn duration(text: &str) -> Result<Duration, FaultError> {
    let text = text.trim();
    let parse_result = match text.strip_suffix('m') {
        Some(minutes) => quantity::duration(&format!("{minutes}min")),
        None => quantity::duration(text),
    };
    parse_result.map_err(|_| FaultError::Duration(text.to_string()))
}

/// Parses a rate such as `5%` or `0.05`.
///
/// # Errors
/// If the text has neither form, or exceeds 100%.
#[doc(hidden)]
pub fn rate(text: &str) -> Result<Rate, FaultError> {
    let parsed_millionths = match text.strip_suffix('%') {
        Some(percent) => parse_decimal(percent, 10_000),
        None => parse_decimal(text, 1_000_000),
    };
    match parsed_millionths {
        Some(millionths) if millionths <= 1_000_000 => Ok(Rate(millionths as u32)),
        _ => Err(FaultError::Rate(text.to_string())),
    }
}

/// Parses a decimal number and multiplies it by `multiplier`. Avoids floating point, so that the result
/// is the same on every machine.
fn parse_decimal(text: &str, multiplier: u64) -> Option<u64> {
    let (integer, fraction) = text.split_once('.').unwrap_or((text, ""));
    if integer.is_empty() && fraction.is_empty() {
        return None;
    }
    let parse_digits = |digits: &str| match digits {
        "" => Some(0),
        digits if digits.bytes().all(|b| b.is_ascii_digit()) => digits.parse::<u64>().ok(),
        _ => None,
    };
    let scale = 10u64.checked_pow(u32::try_from(fraction.len()).ok()?)?;
    let fraction = u128::from(parse_digits(fraction)?) * u128::from(multiplier) / u128::from(scale);
    parse_digits(integer)?.checked_mul(multiplier)?.checked_add(u64::try_from(fraction).ok()?)
}
