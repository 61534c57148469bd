//! A fault's scheduled time, and the time until the nodes served again.
//!
//! The file stores them in the fields `planned_s` and `served_ms`. [`FaultReport`] cannot gain
//! fields, because programs list all of them in struct literals, so in memory they are at the start
//! and the end of [`FaultReport::detail`].

use super::json::FaultReport;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const BEGINNING: &str = "planned for ";
const END: &str = " s";
const BETWEEN: &str = "; ";
const SERVED: &str = "the nodes served again after ";
const SERVED_END: &str = " ms";

/// A detail without the time until the nodes served again, and that time.
fn split_served(detail: &str) -> Option<(Option<&str>, f64)> {
    let (rest, ms) = detail.strip_suffix(SERVED_END)?.rsplit_once(SERVED)?;
    Some((rest.strip_suffix(BETWEEN), ms.parse().ok()?))
}

/// The reverse of [`split_served`].
fn with_served(rest: Option<&str>, ms: f64) -> String {
    let rest = rest.map_or_else(String::new, |rest| format!("{rest}{BETWEEN}"));
    format!("{rest}{SERVED}{ms}{SERVED_END}")
}

/// The moment in a detail, and the text after it.
fn split(detail: &str) -> Option<(f64, Option<&str>)> {
    let (first, rest) = match detail.split_once(BETWEEN) {
        Some((first, rest)) => (first, Some(rest)),
        None => (detail, None),
    };
    let seconds = first.strip_prefix(BEGINNING)?.strip_suffix(END)?;
    Some((seconds.parse().ok()?, rest))
}

/// The reverse of [`split`].
fn joined(seconds: f64, rest: Option<&str>) -> String {
    let first = format!("{BEGINNING}{seconds}{END}");
    match rest {
        None => first,
        Some(rest) => format!("{first}{BETWEEN}{rest}"),
    }
}

impl FaultReport {
    /// The scheduled time in seconds since measurement began. The fault is injected later if the
    /// previous one is still in progress. `None` in reports of older releases.
    #[must_use]
    pub fn planned_s(&self) -> Option<f64> {
        self.detail.as_deref().and_then(split).map(|(at, _)| at)
    }

    /// Milliseconds from the fault until a probe at any node succeeded. Present only when the
    /// measured clients waited longer, for a node that did not respond.
    #[must_use]
    pub fn served_ms(&self) -> Option<f64> {
        Some(split_served(self.detail.as_deref()?)?.1)
    }

    /// Sets [`served_ms`](Self::served_ms).
    pub fn set_served_ms(&mut self, ms: f64) {
        let detail = self.detail.as_deref();
        let rest = detail
            .and_then(split_served)
            .map_or(detail, |(rest, _)| rest);
        self.detail = Some(with_served(rest, ms));
    }

    /// Sets the scheduled time.
    pub fn set_planned_s(&mut self, seconds: f64) {
        let rest = self
            .detail
            .as_deref()
            .and_then(|detail| match split(detail) {
                Some((_, rest)) => rest,
                None => Some(detail),
            });
        self.detail = Some(joined(seconds, rest));
    }
}

/// The fields of the file.
#[derive(Serialize, Deserialize)]
struct Written {
    /// Missing in reports of older releases.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    planned_s: Option<f64>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    detail: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    served_ms: Option<f64>,
}

/// For `#[serde(flatten, with)]` of [`FaultReport::detail`].
pub(super) fn serialize<S: Serializer>(detail: &Option<String>, to: S) -> Result<S::Ok, S::Error> {
    let detail = detail.as_deref();
    let (detail, served_ms) = match detail.and_then(split_served) {
        Some((rest, ms)) => (rest, Some(ms)),
        None => (detail, None),
    };
    let (planned_s, detail) = match detail.and_then(split) {
        Some((at, rest)) => (Some(at), rest),
        None => (None, detail),
    };
    let written = Written {
        planned_s,
        detail: detail.map(str::to_owned),
        served_ms,
    };
    written.serialize(to)
}

/// The reverse.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<String>, D::Error> {
    let written = Written::deserialize(from)?;
    let detail = match written.planned_s {
        Some(at) => Some(joined(at, written.detail.as_deref())),
        None => written.detail,
    };
    Ok(match written.served_ms {
        Some(ms) => Some(with_served(detail.as_deref(), ms)),
        None => detail,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_planned_moment_has_a_field_in_the_file_and_leaves_the_detail_alone() {
        let old = r#"{"kind":"kill","target":"leader","node":1,"at_s":3.7,"outage_ms":412.5}"#;
        for detail in [None, Some("node 1 refused; twice")] {
            let mut fault: FaultReport = serde_json::from_str(old).unwrap();
            assert_eq!((fault.planned_s(), &fault.detail), (None, &None));
            assert_eq!(serde_json::to_string(&fault).unwrap(), old);
            fault.detail = detail.map(str::to_owned);
            fault.set_planned_s(9.0);
            fault.set_served_ms(1.0);
            fault.set_served_ms(78.5);
            fault.set_planned_s(3.25);
            let value = serde_json::to_value(&fault).unwrap();
            assert_eq!(value["planned_s"], 3.25);
            assert_eq!(value["served_ms"], 78.5);
            assert_eq!(value["detail"].as_str(), detail);
            let read: FaultReport = serde_json::from_value(value).unwrap();
            assert_eq!(read, fault);
            assert_eq!(read.planned_s(), Some(3.25));
        }
    }
}
