//! A key-value service on [`Node`]: three processes with their own tokio loop, plain TCP and
//! [`WalStore`]. Any of them may be killed at any time. See `docs/guides/own-transport.md`.
//!
//! ```text
//! A=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
//! cargo run --example tcp_service -- /tmp/kv $A init         # once
//! cargo run --example tcp_service -- /tmp/kv $A run 1        # and 2 and 3, each in its own terminal
//! cargo run --example tcp_service -- /tmp/kv $A put a hello
//! cargo run --example tcp_service -- /tmp/kv $A get a
//! ```
//!
//! Nothing authenticates a connection, so use it only on a trusted network. There are no sessions:
//! a `put` whose outcome is unknown fails, and may still be applied.

// With its feature `wal`, `raft` exports this type too.
use consensus_core::node::WalStore;
use raft::{Bytes, Index, LogEvent, Node, NodeId, Options, StoreError as Error, Token};
use std::{collections::BTreeMap, net::SocketAddr, path::Path, process::ExitCode, sync::Arc};
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    sync::{Notify, mpsc, oneshot},
    time::{Duration, Instant, sleep, sleep_until, timeout},
};

const USAGE: &str = "usage: tcp_service DIR ADDRESS,… init | run NODE | put KEY VALUE | get KEY";
const FRAME_BYTES_MAX: u32 = 80 << 20;
const QUEUE_LENGTH: usize = 1_024;
const NETWORK_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// A connection begins with the sender's node ID, or with this for a client.
const CLIENT: u16 = 0;

/// Cheap to clone, so that another thread can serialize it.
type State = BTreeMap<Arc<str>, Arc<str>>;

enum Input {
    Message(NodeId, Vec<u8>),
    /// `KEY=VALUE` is a write and `KEY` a read. The response is `ok VALUE`, `retry` or `unknown`.
    Request(String, oneshot::Sender<String>),
    Snapshot(Index, String),
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let args: Vec<_> = std::env::args().skip(1).collect();
    let result = dispatch(&Vec::from_iter(args.iter().map(String::as_str))).await;
    result
        .inspect_err(|error| eprintln!("{error}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn dispatch(args: &[&str]) -> Result<(), Error> {
    let [dir, addresses, command @ ..] = args else {
        return Err(USAGE.into());
    };
    let addresses =
        (1..).zip(addresses.split(',')).map(|(id, text)| Ok((NodeId(id), text.parse()?)));
    let addresses = addresses.collect::<Result<BTreeMap<_, SocketAddr>, Error>>()?;
    let store_dir = |id: NodeId| Path::new(dir).join(format!("data-{id}"));
    match command {
        // Separate from `run`, so that a node that has lost its directory cannot vote again.
        ["init"] => {
            let members = Vec::from_iter(addresses.keys().copied());
            for id in &members {
                Node::create(*id, &members, WalStore::create(store_dir(*id))?, Options::default())?;
            }
            Ok(())
        }
        ["run", id] => {
            let id = NodeId(id.parse()?);
            serve(id, WalStore::open(store_dir(id))?, &addresses).await
        }
        ["put" | "get", key, ..] if key.contains('=') => Err("a key cannot contain `=`".into()),
        ["put", key, value] => call(&addresses, &format!("{key}={value}")).await,
        ["get", key] => call(&addresses, key).await,
        _ => Err(USAGE.into()),
    }
}

async fn serve(
    id: NodeId,
    store: WalStore,
    addresses: &BTreeMap<NodeId, SocketAddr>,
) -> Result<(), Error> {
    let write_finished = Arc::new(Notify::new());
    let notify = Arc::clone(&write_finished);
    let mut node =
        Node::open(id, store.in_background(move || notify.notify_one()), Options::default())?;
    let listener = TcpListener::bind(addresses.get(&id).ok_or("the node has no address")?).await?;
    let (input_tx, mut input_rx) = mpsc::channel(QUEUE_LENGTH);
    tokio::spawn(accept_connections(listener, input_tx.clone()));
    let mut outboxes = BTreeMap::new();
    for (peer, address) in addresses.iter().filter(|(peer, _)| **peer != id) {
        let (message_tx, message_rx) = mpsc::channel(QUEUE_LENGTH);
        tokio::spawn(send_messages(id, *address, message_rx));
        outboxes.insert(*peer, message_tx);
    }

    let start = Instant::now();
    let mut state = State::new();
    let mut applied = Index::ZERO;
    let mut calls = BTreeMap::<Token, (String, oneshot::Sender<String>)>::new();
    let mut call_count = 0;
    let mut inputs = Vec::new();
    loop {
        let deadline = node.deadline();
        tokio::select! {
            _ = input_rx.recv_many(&mut inputs, QUEUE_LENGTH) => {}
            () = write_finished.notified() => {}
            () = sleep_until(start + deadline.unwrap_or_default()), if deadline.is_some() => {}
        }
        for input in inputs.drain(..) {
            match input {
                Input::Message(from, bytes) => node.receive(from, bytes),
                Input::Snapshot(index, text) => node.snapshot_at(index, text)?,
                Input::Request(request, response_tx) => {
                    call_count += 1;
                    let token = Token(call_count);
                    if request.contains('=') {
                        node.propose(token, request.as_bytes());
                    } else {
                        node.read(token);
                    }
                    calls.insert(token, (request, response_tx));
                }
            }
        }
        // A full queue drops the message, which the protocol tolerates.
        node.step(start.elapsed(), |to, bytes| drop(outboxes[&to].try_send(frame(bytes))))?;

        while let Some(event) = node.next_event() {
            let (token, response) = match event {
                LogEvent::Committed { commands, token } => {
                    for command in commands.iter() {
                        apply(&mut state, str::from_utf8(command)?);
                    }
                    applied = commands.last();
                    (token, "ok ".into())
                }
                LogEvent::ReadReady { token } => {
                    let value = calls.get(&token).and_then(|(key, _)| state.get(key.as_str()));
                    (Some(token), format!("ok {}", value.map_or("", |value| value)))
                }
                LogEvent::Rejected { token, .. } => (token, "retry ".into()),
                LogEvent::OutcomeUnknown { token } => (Some(token), "unknown".into()),
                LogEvent::SnapshotDue => {
                    let (state, input_tx) = (state.clone(), input_tx.clone());
                    let snapshot = move || Input::Snapshot(applied, serialize(&state));
                    tokio::task::spawn_blocking(move || drop(input_tx.blocking_send(snapshot())));
                    continue;
                }
                LogEvent::Restore { index, state: bytes } => {
                    eprintln!("node {id} restores entry {index}");
                    (applied, state) = (index, deserialize(&bytes)?);
                    continue;
                }
                other => {
                    eprintln!("node {id}: {other:?}");
                    continue;
                }
            };
            if let Some((_, response_tx)) = token.and_then(|token| calls.remove(&token)) {
                // The client may have left.
                let _ = response_tx.send(response);
            }
        }
    }
}

fn apply(state: &mut State, command: &str) {
    state.extend(command.split_once('=').map(|(key, value)| (key.into(), value.into())));
}

/// The commands that rebuild the state, each after its length.
fn serialize(state: &State) -> String {
    let command = |(key, value): (&Arc<str>, &Arc<str>)| {
        format!("{}:{key}={value}", key.len() + 1 + value.len())
    };
    state.iter().map(command).collect()
}

fn deserialize(bytes: &Bytes) -> Result<State, Error> {
    let mut state = State::new();
    let mut text = str::from_utf8(bytes)?;
    while let Some((length, rest)) = text.split_once(':') {
        let (command, rest) =
            rest.split_at_checked(length.parse()?).ok_or("the snapshot is malformed")?;
        apply(&mut state, command);
        text = rest;
    }
    Ok(state)
}

fn frame(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

async fn read_frame(stream: &mut BufReader<TcpStream>) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    if length > FRAME_BYTES_MAX {
        return Err(io::Error::other("the frame is too large"));
    }
    let mut bytes = vec![0; length as usize];
    stream.read_exact(&mut bytes).await?;
    Ok(bytes)
}

async fn connect(address: SocketAddr, sender: u16) -> io::Result<TcpStream> {
    let mut stream = timeout(NETWORK_TIMEOUT, TcpStream::connect(address)).await??;
    stream.set_nodelay(true)?;
    stream.write_u16(sender).await?;
    Ok(stream)
}

async fn send_messages(id: NodeId, address: SocketAddr, mut message_rx: mpsc::Receiver<Vec<u8>>) {
    loop {
        if let Ok(mut stream) = connect(address, id.0).await {
            while let Some(frame) = message_rx.recv().await
                && let Ok(Ok(())) = timeout(NETWORK_TIMEOUT, stream.write_all(&frame)).await
            {
            }
        }
        sleep(RETRY_INTERVAL).await;
        while message_rx.try_recv().is_ok() {}
    }
}

async fn accept_connections(listener: TcpListener, input_tx: mpsc::Sender<Input>) {
    loop {
        match listener.accept().await {
            // An error ends only that connection.
            Ok((stream, _)) => {
                drop(tokio::spawn(receive(BufReader::new(stream), input_tx.clone())))
            }
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

async fn receive(
    mut stream: BufReader<TcpStream>,
    input_tx: mpsc::Sender<Input>,
) -> Result<(), Error> {
    let sender = stream.read_u16().await?;
    loop {
        let bytes = read_frame(&mut stream).await?;
        if sender == CLIENT {
            let (response_tx, response_rx) = oneshot::channel();
            input_tx.send(Input::Request(String::from_utf8(bytes)?, response_tx)).await?;
            let response = response_rx.await?;
            stream.write_all(&frame(response.as_bytes())).await?;
        } else {
            input_tx.send(Input::Message(NodeId(sender), bytes)).await?;
        }
    }
}

/// Tries the nodes in turn, as long as the request was certainly not executed.
async fn call(addresses: &BTreeMap<NodeId, SocketAddr>, request: &str) -> Result<(), Error> {
    for address in addresses.values().cycle().take(200) {
        if let Ok(mut stream) = connect(*address, CLIENT).await {
            stream.write_all(&frame(request.as_bytes())).await?;
            let response =
                timeout(NETWORK_TIMEOUT, read_frame(&mut BufReader::new(stream))).await??;
            match String::from_utf8(response)?.split_once(' ') {
                Some(("ok", value)) => {
                    println!("{value}");
                    return Ok(());
                }
                Some(("retry", _)) => {}
                _ => return Err("the leader has changed, and the outcome is unknown".into()),
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
    Err("no node leads: start a majority of the nodes".into())
}
