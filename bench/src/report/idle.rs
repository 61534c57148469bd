//! CPU usage of idle nodes.
//!
//! The file stores it in the field `idle_cores`, next to `verdict`. [`Run`] cannot gain a field,
//! because programs list all of them in struct literals, so in memory it is an entry of
//! [`Verdict::reasons`].

use super::{
    details,
    json::{Run, Verdict},
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const BEGINNING: &str = "idle: all nodes together use ";
const END: &str = " % of a core";

fn remark(cores: f64) -> String {
    format!("{BEGINNING}{:.2}{END}", cores * 100.0)
}

fn cores(remark: &str) -> Option<f64> {
    let percent = remark.strip_prefix(BEGINNING)?.strip_suffix(END)?;
    let hundredths = (percent.parse::<f64>().ok()? * 100.0).round();
    Some(hundredths / 10_000.0)
}

impl Run {
    /// The total number of cores that the nodes used while idle, or `None` if it was not measured.
    #[must_use]
    pub fn idle_cores(&self) -> Option<f64> {
        self.verdict.reasons.iter().find_map(|remark| cores(remark))
    }

    /// Records how many cores its nodes used together while idle.
    pub fn set_idle_cores(&mut self, used: f64) {
        let reasons = &mut self.verdict.reasons;
        reasons.retain(|remark| cores(remark).is_none());
        reasons.push(remark(used));
    }

    /// The reasons why the run is invalid, and its warnings. Unlike [`Verdict::reasons`], this
    /// skips the entries that only store [`idle_cores`](Self::idle_cores) and
    /// [`details`](Self::details).
    pub fn reasons(&self) -> impl Iterator<Item = &String> {
        let reasons = self.verdict.reasons.iter();
        reasons.filter(|remark| cores(remark).is_none() && !details::is_stored_in(remark))
    }
}

/// The fields of the file.
#[derive(Serialize, Deserialize)]
struct Written {
    verdict: Verdict,
    /// Missing where it was not measured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    idle_cores: Option<f64>,
}

/// For `#[serde(flatten, with)]` of [`Run::verdict`].
pub(super) fn serialize<S: Serializer>(verdict: &Verdict, to: S) -> Result<S::Ok, S::Error> {
    let mut verdict = verdict.clone();
    let mut idle_cores = None;
    verdict.reasons.retain(|remark| {
        let used = cores(remark);
        idle_cores = idle_cores.or(used);
        used.is_none()
    });
    let written = Written {
        verdict,
        idle_cores,
    };
    written.serialize(to)
}

/// The inverse of `serialize`.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Verdict, D::Error> {
    let Written {
        mut verdict,
        idle_cores,
    } = Written::deserialize(from)?;
    verdict.reasons.extend(idle_cores.map(remark));
    Ok(verdict)
}
