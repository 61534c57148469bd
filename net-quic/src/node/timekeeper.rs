//! Drives a replicated clock with commands that report how long the leader has led.

use super::{LogProtocol, ReplicaNode, random_u64};
use bytes::Bytes;
use consensus_core::{
    ClientId, Epoch, NodeId, Sequence, Tick,
    runtime::{Handle, Leaderships},
    service::{Answer, Refusal},
};
use std::{io, time::Duration};
use tokio::time::{Instant, MissedTickBehavior, interval};

impl<A: LogProtocol> ReplicaNode<A> {
    /// While this node leads, appends a command at the interval `period` that reports how long it
    /// has led. `encode_tick` encodes the command for a state machine that keeps a
    /// [`LogClock`](consensus_core::LogClock). Call this on every node of the group. Each tick
    /// costs a command and a write, even if nothing depends on it. The task stops with the node.
    ///
    /// # Errors
    /// If `period` is zero, or the operating system provides no random numbers for the clock's
    /// client ID.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn keep_time(
        &self,
        period: Duration,
        encode_tick: impl Fn(Tick) -> Bytes + Send + 'static,
    ) -> Result<(), io::Error> {
        if period.is_zero() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "`keep_time` needs an interval above zero, such as a second",
            ));
        }
        let timekeeper = Timekeeper {
            node: self.id(),
            handle: self.handle().clone(),
            client: ClientId(u128::from(random_u64()?) << 64 | u128::from(random_u64()?)),
            is_session_open: false,
            sequence: 0,
        };
        tokio::spawn(timekeeper.run(self.leaderships(), period, encode_tick));
        Ok(())
    }
}

struct Timekeeper {
    node: NodeId,
    handle: Handle,
    client: ClientId,
    /// Whether the session is believed to be open.
    is_session_open: bool,
    sequence: u64,
}

impl Timekeeper {
    async fn run(
        mut self,
        mut leaderships: Leaderships,
        period: Duration,
        encode_tick: impl Fn(Tick) -> Bytes,
    ) {
        let mut ticks = interval(period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut leader_since: Option<(Epoch, Instant)> = None;
        loop {
            tokio::select! {
                biased;
                next_leadership = leaderships.next() => {
                    let Some(leadership) = next_leadership else { return };
                    let is_leader = leadership.leader == Some(self.node);
                    leader_since = is_leader.then(|| (leadership.epoch, Instant::now()));
                }
                _ = ticks.tick() => if let Some((epoch, elected_at)) = leader_since {
                    // Open the session before reading the clock, because a lease granted meanwhile
                    // counts from this tick.
                    self.open_session().await;
                    let led_ms = elected_at.elapsed().as_millis() as u64;
                    self.propose_tick(encode_tick(Tick { epoch, led: led_ms })).await;
                }
            }
        }
    }

    async fn open_session(&mut self) {
        if !self.is_session_open {
            let response = self.handle.call(self.client, Sequence(0), Bytes::new());
            self.is_session_open = !matches!(response.await, Answer::Refused(_));
        }
    }

    /// A lost tick needs no retry, because each one carries the total time.
    async fn propose_tick(&mut self, command: Bytes) {
        self.sequence += 1;
        let response = self.handle.call(self.client, Sequence(self.sequence), command);
        if response.await == Answer::Refused(Refusal::SessionExpired) {
            self.is_session_open = false;
        }
    }
}
