//! The loop of one node.

use crate::{
    Addresses, WalStore, members,
    network::{QUEUE_LENGTH, accept_connections, frame, spawn_sender},
    state::{State, apply, deserialize, serialize},
};
use raft::{Index, LogEvent, Node, NodeId, Options, Reason, StoreError as Error, Token};
use std::{collections::BTreeMap, sync::Arc};
use tokio::{
    net::TcpListener,
    sync::{Notify, mpsc, oneshot},
    time::{Instant, sleep_until},
};

/// A response is `ok VALUE`, `retry REASON`, `error REASON` or `unknown`.
pub(crate) enum Input {
    Message(NodeId, Vec<u8>),
    /// `KEY=VALUE` is a write and `KEY` a read.
    Request(String, oneshot::Sender<String>),
    /// See [`members::on_request`].
    Manage(String, oneshot::Sender<String>),
    Snapshot(Index, String),
}

pub(crate) async fn serve(id: NodeId, store: WalStore, addresses: &Addresses) -> Result<(), Error> {
    let write_finished = Arc::new(Notify::new());
    let notify = Arc::clone(&write_finished);
    let mut node =
        Node::open(id, store.in_background(move || notify.notify_one()), Options::default())?;
    let listener = TcpListener::bind(addresses.get(&id).ok_or("the node has no address")?).await?;
    let (input_tx, mut input_rx) = mpsc::channel(QUEUE_LENGTH);
    tokio::spawn(accept_connections(listener, input_tx.clone()));
    let mut addresses = addresses.clone();
    let mut outboxes = BTreeMap::new();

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
            call_count += 1;
            let token = Token(call_count);
            match input {
                Input::Message(from, bytes) => node.receive(from, bytes),
                Input::Snapshot(index, text) => node.snapshot_at(index, text)?,
                Input::Request(request, response_tx) => {
                    if request.contains('=') {
                        node.propose(token, request.as_bytes());
                    } else {
                        node.read(token);
                    }
                    calls.insert(token, (request, response_tx));
                }
                Input::Manage(request, response_tx) => {
                    let response = members::on_request(&mut node, token, &request);
                    match response.unwrap_or_else(|error| Some(format!("error {error}"))) {
                        Some(response) => drop(response_tx.send(response)),
                        None => drop(calls.insert(token, (request, response_tx))),
                    }
                }
            }
        }
        // An unknown address or a full queue drops the message, which the protocol tolerates.
        node.step(start.elapsed(), |to, bytes| {
            if let Some(address) = addresses.get(&to) {
                let outbox = outboxes.entry(to).or_insert_with(|| spawn_sender(id, *address));
                let _ = outbox.try_send(frame(bytes));
            }
        })?;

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
                LogEvent::MembersCommitted { token, .. } => (Some(token), members::describe(&node)),
                LogEvent::Rejected { token, reason } => (token, describe_rejection(&reason)),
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
                LogEvent::MembersChanged(members) => {
                    // Initial members have no address in the log.
                    for member in members.voters.iter().chain(&members.learners) {
                        if let Ok(address) = String::from_utf8_lossy(&member.context).parse() {
                            addresses.entry(member.node).or_insert(address);
                        }
                    }
                    // The next message to a node that is still needed opens its queue again.
                    outboxes.retain(|peer, _| members.find(*peer).is_some());
                    continue;
                }
                LogEvent::Warning { message, .. } => {
                    eprintln!("node {id}: warning: {message}");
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

fn describe_rejection(reason: &Reason) -> String {
    match reason {
        Reason::Impossible => {
            "error the command is too large, or another member has that ID".into()
        }
        Reason::TooFarBehind { node } => format!("retry node {node} has not caught up: start it"),
        _ => "retry ".into(),
    }
}
