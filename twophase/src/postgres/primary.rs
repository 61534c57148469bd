//! Tracks which server is the primary. After a failover, the old primary may come back and accept
//! writes, and a configured address may lead to it.

use std::{
    string::String,
    time::{Duration, Instant},
};

/// How long a former primary must be the only responding server before it is used. Until then, the
/// new primary may merely be restarting.
pub(super) const FORMER_PRIMARY_FALLBACK_DELAY: Duration = Duration::from_secs(5 * 60);

/// One run of a server.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Instance {
    /// The system identifier, which all copies of the server's files share, and the timeline. A
    /// promoted standby starts a new timeline. Empty during recovery.
    pub(super) server: String,
    /// The server's start time.
    pub(super) start_time: String,
}

impl Instance {
    /// Whether this server supersedes `other`: same system identifier, and a later timeline.
    pub(super) fn supersedes(&self, other: &Self) -> bool {
        let [own_identity, other_identity] =
            [self, other].map(|instance| instance.server.split_once(' '));
        // Timelines are eight hexadecimal digits, so string order is numeric order.
        own_identity.zip(other_identity).is_some_and(|(own_identity, other_identity)| {
            own_identity.0 == other_identity.0 && own_identity.1 > other_identity.1
        })
    }
}

/// The server on which this participant holds its name. All connections must lead there, because a
/// transaction prepared on one server cannot be committed on another.
#[derive(Debug)]
pub(super) struct Primary {
    pub(super) instance: Instance,
    /// Since when only servers that this one superseded have responded.
    silent_since: Option<Instant>,
}

impl Primary {
    pub(super) const fn new(instance: Instance) -> Self {
        Self { instance, silent_since: None }
    }

    /// Records a response on an existing connection. Returns whether its server is still the
    /// primary.
    pub(super) fn on_response(&mut self, server: &Instance) -> bool {
        let is_primary = *server == self.instance;
        if is_primary {
            self.silent_since = None;
        }
        is_primary
    }

    /// Records the server of a new connection, and returns whether it may be used. A superseded
    /// server is rejected until it has been the only one to respond for [`FORMER_PRIMARY_FALLBACK_DELAY`]. It may
    /// then be the only server left, restored from an older copy of its files.
    pub(super) fn try_adopt(&mut self, instance: &Instance, now: Instant) -> bool {
        if self.instance.supersedes(instance) {
            let silent_since = *self.silent_since.get_or_insert(now);
            if now.saturating_duration_since(silent_since) < FORMER_PRIMARY_FALLBACK_DELAY {
                return false;
            }
        }
        *self = Self::new(instance.clone());
        true
    }

    /// Takes into account the history of the server that an earlier run used.
    pub(super) fn resume(&mut self, history: &str) {
        let mut fields = history.split(' ');
        let (Some(system_identifier), Some(timeline)) = (fields.next(), fields.next()) else {
            return;
        };
        let earlier_instance =
            Instance { server: [system_identifier, timeline].join(" "), start_time: String::new() };
        if self.instance.server.is_empty() || earlier_instance.supersedes(&self.instance) {
            *self = Self::new(earlier_instance);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn instance(server: &str, start_time: &str) -> Instance {
        Instance { server: server.into(), start_time: start_time.into() }
    }

    #[test]
    fn an_old_primary_is_used_only_when_the_new_one_is_gone() {
        let started_at = Instant::now();
        let [old_instance, new_instance] =
            ["7 00000009", "7 0000000A"].map(|server| instance(server, "1"));
        let mut primary = Primary::new(old_instance.clone());
        assert!(primary.try_adopt(&new_instance, started_at));
        // The time without any connection attempt does not count.
        let mut now = started_at + FORMER_PRIMARY_FALLBACK_DELAY * 2;
        assert!(!primary.try_adopt(&old_instance, now));
        assert_eq!(primary.instance, new_instance);
        // The server was restarted with the same files.
        let restarted_instance = instance("7 0000000A", "2");
        assert!(primary.try_adopt(&restarted_instance, now));
        now += FORMER_PRIMARY_FALLBACK_DELAY;
        assert!(!primary.try_adopt(&old_instance, now));
        // An earlier connection to it is still in use.
        assert!(primary.on_response(&restarted_instance) && !primary.on_response(&old_instance));
        now += FORMER_PRIMARY_FALLBACK_DELAY;
        assert!(!primary.try_adopt(&old_instance, now));
        assert!(!primary.try_adopt(&old_instance, now + FORMER_PRIMARY_FALLBACK_DELAY / 2));
        now += FORMER_PRIMARY_FALLBACK_DELAY;
        assert!(primary.try_adopt(&old_instance, now));
        assert_eq!(primary.instance, old_instance);
        // The database was moved to a separate server.
        let unrelated_instance = instance("8 00000001", "1");
        assert!(primary.try_adopt(&unrelated_instance, now));
    }

    #[test]
    fn a_restart_remembers_the_new_primary() {
        let now = Instant::now();
        let old_instance = instance("7 00000001", "1");
        for (history, is_usable) in [
            ("", true),
            ("7 00000001 1700000000.5 16384", true),
            ("7 00000002 1700000000.5 16384", false),
            ("7 00000002 ", false),
            ("8 00000002 1700000000.5 16384", true),
        ] {
            let mut primary = Primary::new(old_instance.clone());
            primary.resume(history);
            assert_eq!(primary.instance == old_instance, is_usable, "{history}");
            assert_eq!(primary.try_adopt(&old_instance, now), is_usable, "{history}");
            // All servers were in recovery at startup.
            let mut primary = Primary::new(Instance::default());
            primary.resume(history);
            assert!(primary.try_adopt(&instance("7 00000002", "1"), now));
        }
    }
}
