//! Sends and receives settings on the stream that carried the hellos.
//!
//! ```text
//! Node { values }             the settings of the whole node, if it has any
//! Groups { groups, values }   repeated until every running replica is listed
//! Complete
//! Groups, Withdrawn, Node     later changes
//! ```

use super::{ClusterSettings, ConnectionId, Scope, SettingValues};
use crate::transport::{
    frame::{FrameReader, PREFIX_BYTES},
    handshake::CloseReason,
    stats::Counter,
};
use consensus_core::{GroupId, NodeId, Wire, codec};
use quinn::SendStream;
use std::{sync::Arc, time::Duration};
use tokio::sync::Notify;

/// Groups with equal settings share one announcement, up to this many.
const GROUPS_PER_FRAME: usize = 1024;
const FRAME_BYTES_MAX: u32 = 1 << 20;
/// Above all message streams, whose messages may be waiting for an announcement.
const PRIORITY: i32 = 2;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Announcement {
    Node { values: Vec<(String, String)> },
    Groups { groups: Vec<GroupId>, values: Vec<(String, String)> },
    Withdrawn { group: GroupId },
    Complete,
}

codec! {
    Announcement version 1 {
        1 since 1 Control => Node { values },
        2 since 1 Control => Groups { groups, values },
        3 since 1 Control => Withdrawn { group },
        4 since 1 Control => Complete {},
    }
}

/// The exchange on one connection. Dropping it forgets the peer's settings.
#[derive(Debug)]
pub(crate) struct Exchange {
    settings: Arc<ClusterSettings>,
    pub(crate) connection: ConnectionId,
    wake_sender: Arc<Notify>,
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.settings.disconnect(self.connection);
    }
}

impl Exchange {
    pub(crate) fn new(settings: &Arc<ClusterSettings>, node: NodeId) -> Self {
        let wake_sender = Arc::default();
        Self {
            settings: Arc::clone(settings),
            connection: settings.connect(node, Arc::clone(&wake_sender)),
            wake_sender,
        }
    }

    /// Runs for as long as the connection is usable. Returns why it is not.
    pub(crate) async fn run(
        &self,
        mut send_stream: SendStream,
        mut frames: FrameReader,
        frame_deadline: Duration,
    ) -> CloseReason {
        frames.set_limits(FRAME_BYTES_MAX, frame_deadline);
        let result = tokio::try_join!(self.send(&mut send_stream), self.receive(&mut frames));
        if let Err(close_reason) = result {
            return close_reason;
        }
        std::future::pending().await
    }

    async fn send(&self, stream: &mut SendStream) -> Result<(), CloseReason> {
        let _ = stream.set_priority(PRIORITY);
        let mut completion_marker = Some(Announcement::Complete);
        loop {
            let mut bytes = Vec::new();
            for announcement in
                self.take_unsent_announcements().into_iter().chain(completion_marker.take())
            {
                let start = bytes.len();
                bytes.extend([0; PREFIX_BYTES]);
                announcement.encode(&mut bytes);
                let length = (bytes.len() - start - PREFIX_BYTES) as u32;
                bytes[start..start + PREFIX_BYTES].copy_from_slice(&length.to_le_bytes());
            }
            if stream.write_all(&bytes).await.is_err() {
                // The receiving half reports a lost connection, with its cause.
                return Ok(());
            }
            self.wake_sender.notified().await;
        }
    }

    async fn receive(&self, frames: &mut FrameReader) -> Result<(), CloseReason> {
        while let Some(frame) = frames.read_one().await? {
            let undecodable = |error| CloseReason::new(Counter::Undecodable, format!("{error}"));
            self.apply(Announcement::decode(frame).map_err(undecodable)?);
        }
        // No more will come, so messages must not wait for it.
        self.apply(Announcement::Complete);
        Ok(())
    }

    /// Takes the local changes that the peer has not been sent.
    pub(super) fn take_unsent_announcements(&self) -> Vec<Announcement> {
        let unsent_settings = self.settings.take_unsent(self.connection);
        let have_same_values = |a: &(Scope, _), b: &(Scope, _)| a.0.is_some() && a.1 == b.1;
        let batches = unsent_settings.chunk_by(have_same_values);
        let mut announcements = Vec::new();
        for batch in batches.flat_map(|batch| batch.chunks(GROUPS_PER_FRAME)) {
            let groups = batch.iter().filter_map(|(scope, _)| *scope);
            let (scope, Some(values)) = &batch[0] else {
                announcements.extend(groups.map(|group| Announcement::Withdrawn { group }));
                continue;
            };
            let values = SettingValues::clone(values).into_iter().collect();
            announcements.push(match scope {
                None => Announcement::Node { values },
                Some(_) => Announcement::Groups { groups: groups.collect(), values },
            });
        }
        announcements
    }

    pub(super) fn apply(&self, announcement: Announcement) {
        let (scopes, values) = match announcement {
            Announcement::Node { values } => (vec![None], Some(values)),
            Announcement::Groups { groups, values } => {
                (groups.into_iter().map(Some).collect(), Some(values))
            }
            Announcement::Withdrawn { group } => (vec![Some(group)], None),
            Announcement::Complete => return self.settings.mark_complete(self.connection),
        };
        let values = values.map(SettingValues::from_iter);
        self.settings.receive(self.connection, &scopes, values);
    }
}
