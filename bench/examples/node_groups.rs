//! Measures group commit: `cargo run --release -p bench --example node_groups [DIRECTORY]`.
//!
//! Three hosts run 100 Raft groups, each with one open command of 64 bytes. A host keeps all its
//! nodes in one file in `DIRECTORY` (default: the current one). It syncs either in every step that
//! writes, or once after it has stepped all its nodes.
//!
//! The hosts share one thread. Their clock is virtual, so that slow syncs cause no elections.

use raft::{
    Bytes, DiskId, LogEvent, Node, NodeId, NodeOptions, Options, Store, StoreError, Token,
    WriteStatus,
};
use std::{
    cell::RefCell,
    collections::VecDeque,
    fs::File,
    hash::{BuildHasher as _, RandomState},
    io,
    os::unix::fs::FileExt as _,
    rc::Rc,
    time::{Duration, Instant},
};

const MEMBERS: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const GROUP_COUNT: u64 = 100;
const RUN_TIME: Duration = Duration::from_secs(1);
const PAIR_COUNT: usize = 5;

struct SharedFile {
    file: File,
    buffer: Vec<u8>,
    synced_bytes: u64,
    sync_count: u64,
    shares_syncs: bool,
}

impl SharedFile {
    fn sync(&mut self) -> io::Result<()> {
        if !self.buffer.is_empty() {
            self.file.write_all_at(&self.buffer, self.synced_bytes)?;
            self.file.sync_data()?;
            self.synced_bytes += self.buffer.len() as u64;
            self.sync_count += 1;
            self.buffer.clear();
        }
        Ok(())
    }
}

/// One node's part of the file. The file is temporary, so it is never reopened or shortened.
struct GroupStore {
    id: DiskId,
    group: u64,
    shared: Rc<RefCell<SharedFile>>,
    /// The number, offset and length of each block.
    index: VecDeque<(u64, u64, usize)>,
}

impl Store for GroupStore {
    fn id(&self) -> DiskId {
        self.id
    }

    fn load(&mut self) -> Result<Vec<(u64, Bytes)>, StoreError> {
        let mut shared = self.shared.borrow_mut();
        shared.sync()?;
        let mut blocks = Vec::new();
        for &(number, offset, length) in &self.index {
            let mut block = vec![0; length];
            shared.file.read_exact_at(&mut block, offset)?;
            blocks.push((number, block.into()));
        }
        Ok(blocks)
    }

    fn append(&mut self, number: u64, block: &[u8]) -> Result<(), StoreError> {
        self.start_append(number, block)?;
        Ok(self.shared.borrow_mut().sync()?)
    }

    fn start_append(&mut self, number: u64, block: &[u8]) -> Result<WriteStatus, StoreError> {
        let mut shared = self.shared.borrow_mut();
        for field in [self.group, number, block.len() as u64] {
            shared.buffer.extend(field.to_le_bytes());
        }
        let offset = shared.synced_bytes + shared.buffer.len() as u64;
        self.index.push_back((number, offset, block.len()));
        shared.buffer.extend(block);
        if shared.shares_syncs {
            return Ok(WriteStatus::Pending);
        }
        shared.sync()?;
        Ok(WriteStatus::Durable)
    }

    fn poll_durable(&mut self) -> Result<u64, StoreError> {
        let synced_bytes = self.shared.borrow().synced_bytes;
        let newest_synced = self.index.iter().rfind(|(_, offset, _)| *offset < synced_bytes);
        Ok(newest_synced.map_or(0, |(number, ..)| *number))
    }

    fn release(&mut self, before: u64) -> Result<(), StoreError> {
        self.index.retain(|(number, ..)| *number >= before);
        Ok(())
    }
}

struct Host {
    shared: Rc<RefCell<SharedFile>>,
    nodes: Vec<Node<GroupStore>>,
}

impl Host {
    fn new(id: NodeId, file: File) -> Result<Self, StoreError> {
        let shared = SharedFile {
            file,
            buffer: Vec::new(),
            synced_bytes: 0,
            sync_count: 0,
            shares_syncs: true,
        };
        let shared = Rc::new(RefCell::new(shared));
        let mut nodes = Vec::new();
        for group in 0..GROUP_COUNT {
            let disk = DiskId(u128::from(RandomState::new().hash_one(group)) + 1);
            let store =
                GroupStore { id: disk, group, shared: shared.clone(), index: VecDeque::new() };
            let mut options = NodeOptions::from(Options::default());
            options.seed = group;
            nodes.push(Node::create(id, &MEMBERS, store, options)?);
        }
        Ok(Self { shared, nodes })
    }
}

/// Steps every node once, and returns the number of completed commands.
fn run_round(hosts: &mut [Host], now: &mut Duration) -> Result<u64, StoreError> {
    *now += Duration::from_millis(1);
    let mut completed_count = 0;
    let mut network = Vec::new();
    for host in hosts.iter_mut() {
        for (group, node) in host.nodes.iter_mut().enumerate() {
            let id = node.id();
            node.step(*now, |to, bytes| network.push((group, id, to, bytes.to_vec())))?;
            while let Some(event) = node.next_event() {
                match event {
                    LogEvent::Committed { token: Some(_), .. } => completed_count += 1,
                    LogEvent::LeaderChanged { leader, .. } if leader == Some(id) => {}
                    LogEvent::Rejected { reason, .. } => return Err(format!("{reason:?}").into()),
                    _ => continue,
                }
                node.propose(Token(now.as_millis() as u64), &[7; 64]);
            }
        }
        host.shared.borrow_mut().sync()?;
    }
    for (group, from, to, bytes) in network {
        hosts[usize::from(to.0) - 1].nodes[group].receive(from, bytes);
    }
    Ok(completed_count)
}

/// Returns the commands per second.
fn measure(hosts: &mut [Host], now: &mut Duration, shares_syncs: bool) -> Result<f64, StoreError> {
    for host in hosts.iter() {
        let mut shared = host.shared.borrow_mut();
        shared.shares_syncs = shares_syncs;
        shared.sync_count = 0;
    }
    let start = Instant::now();
    let mut completed_count = 0;
    while start.elapsed() < RUN_TIME || completed_count < 5 * GROUP_COUNT {
        completed_count += run_round(hosts, now)?;
    }
    let rate = completed_count as f64 / start.elapsed().as_secs_f64();
    let sync_count: u64 = hosts.iter().map(|host| host.shared.borrow().sync_count).sum();
    let mode = if shares_syncs { "shared" } else { "per step" };
    println!("{mode:<9}{rate:>11.0}{:>15.2}", sync_count as f64 / completed_count as f64);
    Ok(rate)
}

fn main() -> Result<(), StoreError> {
    let directory = std::env::args().nth(1).unwrap_or_else(|| ".".into());
    let mut hosts = Vec::new();
    for id in MEMBERS {
        let file = tempfile::tempfile_in(&directory).unwrap_or_else(|error| {
            eprintln!("error: cannot create a file in {directory}: {error}");
            std::process::exit(2)
        });
        hosts.push(Host::new(id, file)?);
    }
    let mut now = Duration::ZERO;
    while hosts.iter().flat_map(|host| &host.nodes).any(|node| node.leader().is_none()) {
        run_round(&mut hosts, &mut now)?;
    }
    println!("sync      commands/s  syncs/command");
    let mut ratios = Vec::new();
    for _ in 0..PAIR_COUNT {
        let per_step_rate = measure(&mut hosts, &mut now, false)?;
        ratios.push(measure(&mut hosts, &mut now, true)? / per_step_rate);
    }
    ratios.sort_by(f64::total_cmp);
    println!("median ratio: {:.1}", ratios[PAIR_COUNT / 2]);
    Ok(())
}
