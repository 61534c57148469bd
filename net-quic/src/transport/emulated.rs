//! A socket wrapper that applies emulated links to real packets, without needing privileges.

use crate::transport::link::{LinkControl, PacketDelivery};
use consensus_core::sorted::SortedMap;
use quinn::udp::{EcnCodepoint, RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use std::{
    cmp::Ordering,
    collections::BinaryHeap,
    fmt,
    io::{self, IoSliceMut},
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError},
    task::{Context, Poll, ready},
    thread,
    time::{Duration, Instant},
};

/// Maximum delayed packets in flight. Further packets are dropped, as by a router with a full
/// queue.
const IN_FLIGHT_MAX: usize = 1 << 16;

pub(crate) struct EmulatedSocket {
    socket: Arc<dyn AsyncUdpSocket>,
    control: LinkControl,
    /// Started with the first delayed packet.
    delay_line: OnceLock<Arc<DelayLine>>,
}

impl fmt::Debug for EmulatedSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Emulated").field("control", &self.control).finish_non_exhaustive()
    }
}

impl EmulatedSocket {
    pub(crate) const fn new(socket: Arc<dyn AsyncUdpSocket>, control: LinkControl) -> Self {
        Self { socket, control, delay_line: OnceLock::new() }
    }

    fn delay_line(&self) -> &Arc<DelayLine> {
        self.delay_line.get_or_init(|| DelayLine::start(Arc::clone(&self.socket)))
    }

    /// Sends one datagram according to `delivery`.
    fn send(&self, transmit: &Transmit<'_>, contents: &[u8], delivery: PacketDelivery) {
        let queue_delay =
            self.control.enqueue(transmit.destination, contents.len(), Instant::now());
        let Some(queue_delay) = queue_delay else {
            return;
        };
        for delay in delivery.copies.into_iter().flatten() {
            let delay = queue_delay + delay;
            let datagram = Transmit { contents, segment_size: None, ..transmit.clone() };
            let has_earlier_packet =
                |delay_line: &Arc<DelayLine>| delay_line.has_in_flight_to(datagram.destination);
            let must_delay =
                !delay.is_zero() || self.delay_line.get().is_some_and(has_earlier_packet);
            if must_delay || self.socket.try_send(&datagram).is_err() {
                self.delay_line().enqueue(&datagram, delay, delivery.may_overtake);
            }
        }
    }
}

impl Drop for EmulatedSocket {
    fn drop(&mut self) {
        if let Some(delay_line) = self.delay_line.get() {
            delay_line.lock().is_closed = true;
            delay_line.changed.notify_one();
        }
    }
}

impl AsyncUdpSocket for EmulatedSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.socket).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if !self.control.is_active()
            && self.delay_line.get().is_none_or(|delay_line| delay_line.is_idle())
        {
            return self.socket.try_send(transmit);
        }
        let segment_bytes = transmit.segment_size.unwrap_or(transmit.contents.len()).max(1);
        for contents in transmit.contents.chunks(segment_bytes) {
            self.send(transmit, contents, self.control.draw_delivery(transmit.destination));
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let datagram_count = ready!(self.socket.poll_recv(context, buffers, meta))?;
        if self.control.is_active() {
            for datagram in &mut meta[..datagram_count] {
                if !self.control.receives_from(datagram.addr) {
                    // Quinn ignores empty datagrams.
                    datagram.len = 0;
                }
            }
        }
        Poll::Ready(Ok(datagram_count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }
}

/// Delayed packets in flight. A dedicated thread sends them, because tokio's 1 ms timer is too
/// coarse for LAN delays.
struct DelayLine {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    packets: BinaryHeap<Packet>,
    /// The due time of the last in-order packet to each address. Later in-order packets are sent
    /// after it.
    last_due_by_address: SortedMap<SocketAddr, Instant>,
    last_sequence: u64,
    is_closed: bool,
}

struct Packet {
    due_at: Instant,
    sequence: u64,
    to: SocketAddr,
    ecn: Option<EcnCodepoint>,
    from: Option<IpAddr>,
    contents: Box<[u8]>,
}

// Reversed, so that the max-heap yields the earliest packet first.
impl Ord for Packet {
    fn cmp(&self, other: &Self) -> Ordering {
        (other.due_at, other.sequence).cmp(&(self.due_at, self.sequence))
    }
}

impl PartialOrd for Packet {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Packet {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Packet {}

impl DelayLine {
    fn start(socket: Arc<dyn AsyncUdpSocket>) -> Arc<Self> {
        let delay_line = Arc::new(Self { queue: Mutex::default(), changed: Condvar::new() });
        let thread_line = Arc::clone(&delay_line);
        let builder = thread::Builder::new().name("emulated-link".into());
        let spawn_result = builder.spawn(move || thread_line.run(&*socket));
        if let Err(error) = spawn_result {
            tracing::error!(%error, "no thread for emulated links: delayed packets are lost");
        }
        delay_line
    }

    fn lock(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_idle(&self) -> bool {
        self.lock().packets.is_empty()
    }

    /// Whether a packet to this address is in flight.
    fn has_in_flight_to(&self, to: SocketAddr) -> bool {
        let queue = self.lock();
        !queue.packets.is_empty()
            && queue.last_due_by_address.get(&to).is_some_and(|due_at| *due_at > Instant::now())
    }

    fn enqueue(&self, transmit: &Transmit<'_>, delay: Duration, is_reordered: bool) {
        let mut queue = self.lock();
        if queue.packets.len() >= IN_FLIGHT_MAX {
            return;
        }
        let to = transmit.destination;
        let mut due_at = Instant::now() + delay;
        if !is_reordered {
            due_at = queue
                .last_due_by_address
                .get(&to)
                .map_or(due_at, |last_due_at| due_at.max(*last_due_at));
            queue.last_due_by_address.insert(to, due_at);
        }
        queue.last_sequence += 1;
        let packet = Packet {
            due_at,
            sequence: queue.last_sequence,
            to,
            ecn: transmit.ecn,
            from: transmit.src_ip,
            contents: transmit.contents.into(),
        };
        let is_first = queue.packets.peek().is_none_or(|first| packet.due_at < first.due_at);
        queue.packets.push(packet);
        drop(queue);
        if is_first {
            self.changed.notify_one();
        }
    }

    fn run(&self, socket: &dyn AsyncUdpSocket) {
        let mut queue = self.lock();
        while !queue.is_closed {
            let Some(first_packet) = queue.packets.peek() else {
                queue.last_due_by_address.clear();
                queue = self.changed.wait(queue).unwrap_or_else(PoisonError::into_inner);
                continue;
            };
            let time_until_due = first_packet.due_at.saturating_duration_since(Instant::now());
            if !time_until_due.is_zero() {
                let wait_result = self.changed.wait_timeout(queue, time_until_due);
                queue = wait_result.unwrap_or_else(PoisonError::into_inner).0;
                continue;
            }
            let Some(packet) = queue.packets.pop() else {
                continue;
            };
            drop(queue);
            packet.send(socket);
            queue = self.lock();
        }
    }
}

impl Packet {
    /// Sends the packet. Drops it if the socket stays blocked, like a link with a full buffer.
    fn send(&self, socket: &dyn AsyncUdpSocket) {
        let transmit = Transmit {
            destination: self.to,
            ecn: self.ecn,
            contents: &self.contents,
            segment_size: None,
            src_ip: self.from,
        };
        for _ in 0..20 {
            match socket.try_send(&transmit) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    thread::sleep(Duration::from_micros(50));
                }
                _ => return,
            }
        }
    }
}
