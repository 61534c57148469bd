//! The simulated UDP network. Machine `n` has the address `10.0.0.0 + n` and the name `node-n`.

use super::{
    process::Context,
    scheduler::TEST_MACHINE,
    state::{State, TICK, lock},
};
use crate::transport::socket::AlwaysReady;
use consensus_core::{NodeId, fault::Rate};
use quinn::{
    AsyncUdpSocket, UdpPoller,
    udp::{RecvMeta, Transmit},
};
use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, ErrorKind, IoSliceMut},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    num::NonZeroU64,
    pin::Pin,
    sync::Arc,
    task::{self, Poll, Waker},
    time::Duration,
};

/// A socket whose process does not read drops further packets, like a full kernel buffer.
const RECEIVE_QUEUE_MAX: usize = 1024;
const FIRST_EPHEMERAL_PORT: u16 = 32_768;
/// The extra delay of a reordered packet is at most this.
const REORDER_WINDOW: Duration = Duration::from_millis(30);
/// A link with limited bandwidth drops packets that would wait for longer than this.
const LINK_QUEUE_DELAY_MAX: Duration = Duration::from_millis(50);

pub(super) fn ip_of(machine: NodeId) -> IpAddr {
    let [high, low] = machine.0.to_be_bytes();
    Ipv4Addr::new(10, 0, high, low).into()
}

fn machine_at(ip: IpAddr) -> Option<NodeId> {
    match ip {
        IpAddr::V4(ip) => match ip.octets() {
            [10, 0, high, low] => Some(NodeId(u16::from_be_bytes([high, low]))),
            _ => None,
        },
        IpAddr::V6(_) => None,
    }
}

/// A fault of the network.
#[derive(Clone, Copy, Debug)]
pub(super) enum FaultRule {
    Drop(Rate),
    Duplicate(Rate),
    Reorder(Rate),
    Delay {
        mean: Duration,
        jitter: Duration,
    },
    /// Drops all packets from one machine to another. None stands for every machine.
    Block {
        from: Option<NodeId>,
        to: Option<NodeId>,
    },
    /// Sends a damaged copy ahead of some packets to this machine.
    Garbage(NodeId),
}

struct Packet {
    from: SocketAddr,
    to: SocketAddr,
    payload: Vec<u8>,
}

struct Receiver {
    process_id: u64,
    queue: VecDeque<Packet>,
    waker: Option<Waker>,
}

#[derive(Default)]
pub(super) struct Network {
    sockets: BTreeMap<SocketAddr, Receiver>,
    /// By time of arrival, then in the order of sending.
    in_flight: BTreeMap<(Duration, u64), Packet>,
    packets_sent: u64,
    ports_assigned: u16,
    /// Bytes per second between any two machines, in each direction.
    pub(super) bytes_per_second: Option<NonZeroU64>,
    /// Whether the links of the test's machine are exempt from that limit.
    pub(super) has_unlimited_clients: bool,
    /// Whether that limit applies to all packets of a sender together.
    pub(super) shares_uplinks: bool,
    /// When each link will have sent the packets in its queue. An uplink has no receiver.
    busy_until: BTreeMap<(IpAddr, Option<IpAddr>), Duration>,
    /// The active rules, each with the ID of its fault.
    pub(super) rules: Vec<(u64, FaultRule)>,
}

impl Network {
    fn send(&mut self, state: &State, packet: Packet) {
        let (source, target) = (machine_at(packet.from.ip()), machine_at(packet.to.ip()));
        let occurs = |rate: Rate| state.random(0..=999_999) < u64::from(rate.0);
        let (mut delay, mut copy_count, mut is_damaged) = (TICK, 1, false);
        for (_, rule) in &self.rules {
            match *rule {
                FaultRule::Drop(rate) if occurs(rate) => return,
                FaultRule::Block { from, to }
                    if from.is_none_or(|from| Some(from) == source)
                        && to.is_none_or(|to| Some(to) == target) =>
                {
                    return;
                }
                FaultRule::Duplicate(rate) if occurs(rate) => copy_count += 1,
                FaultRule::Reorder(rate) if occurs(rate) => {
                    delay += state.random_delay(REORDER_WINDOW)
                }
                FaultRule::Delay { mean, jitter } => {
                    delay += (mean + state.random_delay(2 * jitter)).saturating_sub(jitter);
                }
                FaultRule::Garbage(to) => is_damaged |= Some(to) == target && state.one_in(4),
                _ => {}
            }
        }
        let (from, to) = (packet.from, packet.to);
        let is_exempt =
            self.has_unlimited_clients && [source, target].contains(&Some(TEST_MACHINE));
        if let Some(bytes_per_second) = self.bytes_per_second.filter(|_| !is_exempt) {
            let receiver = (!self.shares_uplinks).then(|| to.ip());
            let busy_until = self.busy_until.entry((from.ip(), receiver)).or_default();
            let queue_delay = busy_until.saturating_sub(state.elapsed());
            if queue_delay > LINK_QUEUE_DELAY_MAX {
                return;
            }
            let transmit_time = Duration::from_nanos(
                packet.payload.len() as u64 * 1_000_000_000 / bytes_per_second,
            );
            *busy_until = state.elapsed() + queue_delay + transmit_time;
            delay += queue_delay;
        }
        let mut enqueue = |delay, payload| {
            self.packets_sent += 1;
            let key = (state.elapsed() + delay, self.packets_sent);
            self.in_flight.insert(key, Packet { from, to, payload });
        };
        // Only the authentication tag of a short-header packet is damaged. Other bytes are random
        // ciphertext, so the receiver's reaction to damage there would not follow from the seed.
        if is_damaged
            && let [first_byte, .., last_byte] = &packet.payload[..]
            && first_byte & 0x80 == 0
        {
            let mut payload = packet.payload.clone();
            payload.pop();
            payload.push(!last_byte);
            enqueue(TICK, payload);
        }
        for copy_index in 0..copy_count {
            enqueue(delay + TICK * copy_index, packet.payload.clone());
        }
    }

    /// Hands every packet that is due to its socket.
    pub(super) fn deliver(&mut self, now: Duration) {
        while let Some(entry) =
            self.in_flight.first_entry().filter(|first_entry| first_entry.key().0 <= now)
        {
            let packet = entry.remove();
            if let Some(socket) = self.sockets.get_mut(&packet.to)
                && socket.queue.len() < RECEIVE_QUEUE_MAX
            {
                socket.queue.push_back(packet);
                socket.waker.take().into_iter().for_each(Waker::wake);
            }
        }
    }

    /// Closes the sockets of a process that has exited.
    pub(super) fn close_sockets_of(&mut self, process_id: u64) {
        self.sockets.retain(|_, socket| socket.process_id != process_id);
    }
}

/// Binds a simulated socket. None outside a simulation.
pub(crate) fn bind(address: SocketAddr) -> Option<io::Result<Arc<dyn AsyncUdpSocket>>> {
    Context::current().map(|context| Socket::bind(context, address))
}

/// Resolves a host name without asking the real resolver. None outside a simulation.
pub(crate) fn resolve(name: &str, port: u16) -> Option<io::Result<Vec<SocketAddr>>> {
    Context::current()?;
    let machine = name.strip_prefix("node-").and_then(|id| id.parse().ok());
    let addresses = machine.map(|id| vec![SocketAddr::new(ip_of(NodeId(id)), port)]);
    let unknown_host_error =
        || io::Error::new(ErrorKind::NotFound, "simulated hosts are named node-N");
    Some(addresses.ok_or_else(unknown_host_error))
}

#[derive(Debug)]
struct Socket {
    context: Arc<Context>,
    address: SocketAddr,
}

impl Socket {
    fn bind(
        context: Arc<Context>,
        requested_address: SocketAddr,
    ) -> io::Result<Arc<dyn AsyncUdpSocket>> {
        // Only the test's machine has a loopback address, so that these addresses are unique too.
        let ip = match context.machine.id {
            TEST_MACHINE if requested_address.ip().is_loopback() => requested_address.ip(),
            machine => ip_of(machine),
        };
        if requested_address.ip() != ip && !requested_address.ip().is_unspecified() {
            return Err(ErrorKind::AddrNotAvailable.into());
        }
        let mut network = lock(&context.state.network);
        let mut address = SocketAddr::new(ip, requested_address.port());
        if requested_address.port() == 0 {
            network.ports_assigned = network.ports_assigned.wrapping_add(1);
            address.set_port(FIRST_EPHEMERAL_PORT | network.ports_assigned);
        }
        if network.sockets.contains_key(&address) {
            return Err(ErrorKind::AddrInUse.into());
        }
        let receiver = Receiver { process_id: context.id, queue: VecDeque::new(), waker: None };
        network.sockets.insert(address, receiver);
        drop(network);
        Ok(Arc::new(Self { context, address }))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        // After a crash the address may already belong to the next process.
        if self.context.is_alive() {
            let receiver = lock(&self.context.state.network).sockets.remove(&self.address);
            drop(receiver);
        }
    }
}

impl AsyncUdpSocket for Socket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(AlwaysReady)
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if !self.context.is_alive() {
            return Ok(());
        }
        let (from, to, state) = (self.address, transmit.destination, &self.context.state);
        let encode_address = |address: SocketAddr| {
            let machine = machine_at(address.ip()).map_or(u16::MAX, |machine| machine.0);
            u64::from(machine) << 16 | u64::from(address.port())
        };
        state.record_event([
            encode_address(from),
            encode_address(to),
            transmit.contents.len() as u64,
        ]);
        let payload = transmit.contents.to_vec();
        lock(&state.network).send(state, Packet { from, to, payload });
        Ok(())
    }

    fn poll_recv(
        &self,
        task_context: &mut task::Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut network = lock(&self.context.state.network);
        let socket = network.sockets.get_mut(&self.address);
        let Some(socket) = socket.filter(|_| self.context.is_alive()) else {
            return Poll::Pending;
        };
        let Some(packet) = socket.queue.pop_front() else {
            socket.waker = Some(task_context.waker().clone());
            return Poll::Pending;
        };
        let length = packet.payload.len().min(buffers[0].len());
        buffers[0][..length].copy_from_slice(&packet.payload[..length]);
        meta[0] = RecvMeta::default();
        (meta[0].addr, meta[0].len, meta[0].stride) = (packet.from, length, length);
        Poll::Ready(Ok(1))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }

    fn may_fragment(&self) -> bool {
        !self.context.state.discovers_mtu
    }
}
