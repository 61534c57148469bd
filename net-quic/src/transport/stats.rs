//! Counters, and rate-limited log messages.

use consensus_core::Class;
use std::{
    collections::BTreeMap,
    fmt,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;

macro_rules! counters {
    ($($(#[$doc:meta])* $name:ident => $text:literal,)*) => {
        /// A transport counter.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        #[non_exhaustive]
        pub enum Counter { $($(#[$doc])* $name,)* }

        impl Counter {
            /// All counters.
            pub const ALL: &[Self] = &[$(Self::$name),*];

            /// The counter's name in reports.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self { $(Self::$name => $text,)* }
            }
        }
    };
}

counters! {
    /// Messages to peers, by class.
    SentControl => "sent_control", /** Messages to peers. */ SentLog => "sent_log", /** Messages to peers. */ SentBulk => "sent_bulk",
    /// Bytes of frames to peers, by class.
    SentControlBytes => "sent_control_bytes", /** Bytes to peers. */ SentLogBytes => "sent_log_bytes", /** Bytes to peers. */ SentBulkBytes => "sent_bulk_bytes",
    /// Messages from peers, by class.
    ReceivedControl => "received_control", /** Messages from peers. */ ReceivedLog => "received_log", /** Messages from peers. */ ReceivedBulk => "received_bulk",
    /// Bytes of frames from peers, by class.
    ReceivedControlBytes => "received_control_bytes", /** Bytes from peers. */ ReceivedLogBytes => "received_log_bytes", /** Bytes from peers. */ ReceivedBulkBytes => "received_bulk_bytes",
    /// Requests from clients.
    Calls => "calls",
    /// Peer connections that were established.
    PeersConnected => "peers_connected",
    /// Peer connections that were lost.
    PeersLost => "peers_lost",
    /// Client connections that were established.
    ClientsConnected => "clients_connected",
    /// Messages dropped, oldest first, because a peer's queue was full.
    DroppedFull => "dropped_full",
    /// Messages dropped because the peer is not connected.
    DroppedUnreachable => "dropped_unreachable",
    /// Messages dropped because the peer's wire version does not support them.
    DroppedTooNew => "dropped_too_new",
    /// Messages dropped because they exceed the peer's frame limit.
    DroppedOversize => "dropped_oversize",
    /// Messages for a group that this node does not run.
    UnknownGroup => "unknown_group",
    /// Frames and connections from an earlier incarnation of a peer that has restarted, and
    /// connections from an old copy or a clone of its data directory.
    StaleBoot => "stale_boot",
    /// Connections rejected because of the peer's disk ID. On a node with many groups, also the
    /// messages of group 0 that were dropped for that reason.
    OtherDisk => "other_disk",
    /// Failed TLS handshakes, for example with an untrusted, expired or missing certificate.
    HandshakeFailed => "handshake_failed",
    /// Handshakes or hellos that timed out.
    HandshakeTimeout => "handshake_timeout",
    /// A certificate without a `consensus://` name.
    UnnamedCertificate => "unnamed_certificate",
    /// A node ID that differs between the hello, the certificate and the node that was dialed.
    IdentityMismatch => "identity_mismatch",
    /// A certificate whose role may not use this protocol.
    RoleRefused => "role_refused",
    /// A certificate or hello of another cluster.
    WrongCluster => "wrong_cluster",
    /// No wire version in common.
    UnknownVersion => "unknown_version",
    /// A first frame that is not a hello.
    BadHello => "bad_hello",
    /// A frame above the size limit. No memory was allocated for it.
    OversizeFrame => "oversize_frame",
    /// Frames that could not be decoded.
    Undecodable => "undecodable",
    /// Frames that were not completed in time.
    FrameTimeout => "frame_timeout",
    /// Connections superseded by another one between the same two nodes.
    Duplicate => "duplicate_connection",
    /// New connections that had to validate their address first.
    Retried => "retried",
    /// New connections rejected because a limit was reached.
    TurnedAway => "turned_away",
    /// Handshakes and established connections with a revoked certificate.
    CertificateRevoked => "certificate_revoked",
    /// Connections closed because a certificate expired.
    CertificateExpired => "certificate_expired",
    /// Clients rejected by the total or the per-certificate connection limit.
    ClientsRefused => "clients_refused",
    /// Messages dropped because a setting that must be equal has another value on their sender.
    SettingsDiffer => "settings_differ",
    /// Messages dropped because their group waits for bootstrap, or for the settings of their sender.
    DroppedEarly => "dropped_early",
}

/// The most peers whose log messages are rate limited individually.
const PEERS_MAX: usize = 1024;
/// The minimum interval between log messages about one peer.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// The counters of one endpoint. They are monotonic, cheap to increment, and readable at any time.
pub struct Stats {
    counts: [AtomicU64; Counter::ALL.len()],
    last_log_by_peer: Mutex<BTreeMap<String, (Instant, u64)>>,
}

impl Default for Stats {
    fn default() -> Self {
        Self {
            counts: [const { AtomicU64::new(0) }; Counter::ALL.len()],
            last_log_by_peer: Mutex::default(),
        }
    }
}

impl fmt::Debug for Stats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.all()).finish()
    }
}

impl Stats {
    /// The value of one counter.
    #[must_use]
    pub fn count(&self, counter: Counter) -> u64 {
        self.counts[counter as usize].load(Relaxed)
    }

    /// All counters by name.
    #[must_use]
    pub fn all(&self) -> BTreeMap<&'static str, u64> {
        let name_and_count = |counter: &Counter| (counter.name(), self.count(*counter));
        Counter::ALL.iter().map(name_and_count).collect()
    }

    pub(crate) fn add(&self, counter: Counter, increment: u64) {
        self.counts[counter as usize].fetch_add(increment, Relaxed);
    }

    pub(crate) fn record_sent(&self, class: Class, bytes: usize) {
        let (messages_counter, bytes_counter) = match class {
            Class::Control => (Counter::SentControl, Counter::SentControlBytes),
            Class::Log => (Counter::SentLog, Counter::SentLogBytes),
            Class::Bulk => (Counter::SentBulk, Counter::SentBulkBytes),
        };
        self.add(messages_counter, 1);
        self.add(bytes_counter, bytes as u64);
    }

    pub(crate) fn record_received(&self, class: Class, message_count: usize, bytes: usize) {
        let (messages_counter, bytes_counter) = match class {
            Class::Control => (Counter::ReceivedControl, Counter::ReceivedControlBytes),
            Class::Log => (Counter::ReceivedLog, Counter::ReceivedLogBytes),
            Class::Bulk => (Counter::ReceivedBulk, Counter::ReceivedBulkBytes),
        };
        self.add(messages_counter, message_count as u64);
        self.add(bytes_counter, bytes as u64);
    }

    /// Increments a counter, and logs at most one line per minute and peer, so that a flood of
    /// connections cannot fill the disk.
    pub(crate) fn count_and_warn(
        &self,
        counter: Counter,
        peer: impl fmt::Display,
        reason: impl fmt::Display,
    ) {
        self.add(counter, 1);
        self.warn_rate_limited(counter, peer.to_string(), &reason);
    }

    fn warn_rate_limited(&self, counter: Counter, mut peer: String, reason: &dyn fmt::Display) {
        let mut last_log_by_peer =
            self.last_log_by_peer.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        if last_log_by_peer.len() >= PEERS_MAX && !last_log_by_peer.contains_key(&peer) {
            last_log_by_peer
                .retain(|_, (logged_at, _)| now.duration_since(*logged_at) < LOG_INTERVAL);
            if last_log_by_peer.len() >= PEERS_MAX {
                // Too many distinct peers, as in a flood of spoofed addresses, share one log line.
                "others".clone_into(&mut peer);
            }
        }
        let logged_entry = last_log_by_peer.entry(peer.clone());
        let entry = logged_entry.and_modify(|entry| entry.1 += 1).or_insert((now, 0));
        let (logged_at, suppressed_count) = *entry;
        if suppressed_count == 0 || now.duration_since(logged_at) >= LOG_INTERVAL {
            *entry = (now, 0);
            drop(last_log_by_peer);
            // A bare reason such as "timed out" needs a subject.
            let prefix = match counter {
                Counter::PeersLost => "the connection is lost: ",
                _ => "",
            };
            tracing::warn!(%peer, kind = counter.name(), silent = suppressed_count, "{prefix}{reason}");
        }
    }
}
