//! A key-value store over HTTP on three machines, any one of which may die. Reads are linearizable.
//!
//! ```text
//! A=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003 # in every terminal
//! cargo run --example http_store -- /tmp/http $A run 1 127.0.0.1:8001
//! # and 2 and 3 with 8002 and 8003, each in a terminal of its own
//! curl -X PUT --data hello localhost:8001/greeting
//! curl --include localhost:8002/greeting           # with its version
//! curl --include 'localhost:8002/greeting?after=1' # waits up to 30 s for another version than this one
//! ```

mod changes;
mod unread;

use bytes::Bytes;
use changes::Changes;
use consensus_core::{
    NodeId,
    typed::{self, Application, Typed},
};
use http_body_util::{BodyExt as _, Limited};
use hyper::{
    Method, Request, Response, StatusCode, body::Incoming, header::HeaderValue,
    server::conn::http1, service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use net_quic::{ClusterDir, SessionError, SessionPool};
use raft::Raft;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap, convert::Infallible, env, error::Error, pin::pin, process, sync::Arc,
    time::Duration,
};
use tokio::{
    net::TcpListener,
    signal::unix::{SignalKind, signal},
    sync::{Semaphore, watch},
    time::{sleep, timeout},
};
use unread::Sending;

/// Bytes of a value. With its key it fits into a command.
const VALUE_MAX: usize = 1_000_000;
/// A value that takes longer to arrive is given up.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Connections at a time; more wait. Without a limit, clients could leave the node no file descriptor for its log. Requests
/// that wait for a change count too.
const CONNECTIONS: usize = 256;
/// A connection without a request is closed after this time. Load balancers keep theirs for 60 s, and a request that
/// meets the end of its connection fails.
const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// How long a node that is stopped waits for open requests.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

type Failure = Box<dyn Error + Send + Sync>;

/// While a snapshot is written, the state takes three times its memory: see [`Typed`].
#[derive(Clone, Default, Serialize, Deserialize)]
struct Store {
    /// Commands so far.
    version: u64,
    entries: BTreeMap<String, Entry>,
}

/// What a key has.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Entry {
    /// The number of the command that has written it. 0: the key is not there.
    version: u64,
    value: String,
}

/// A node that does not know a field of a later version refuses the command. Otherwise it would drop the field, and carry
/// out another command than the rest. Upgrade all nodes before one of them sends the field.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
enum Command {
    Put { key: String, value: String },
    Delete { key: String },
}

#[derive(Serialize, Deserialize)]
struct Get {
    key: String,
}

impl Application for Store {
    type Command = Command;
    type Query = Get;
    /// What a query finds. A command returns nothing: every node keeps the newest results of each session in memory.
    type Reply = Entry;

    fn apply(&mut self, command: Command) -> Entry {
        self.version += 1;
        let version = self.version;
        match command {
            Command::Put { key, value } => self.entries.insert(key, Entry { version, value }),
            Command::Delete { key } => self.entries.remove(&key),
        };
        Entry::default()
    }

    fn read(&self, Get { key }: Get) -> Entry {
        self.entries.get(&key).cloned().unwrap_or_default()
    }
}

async fn ask(group: &SessionPool, call: Bytes) -> Result<Entry, Failure> {
    Ok(typed::reply::<Store>(&group.call(call).await?)?)
}

/// Status and text when the group has given no result.
fn failure(method: &Method, error: &Failure) -> (StatusCode, String) {
    let has_changed_nothing = match error.downcast_ref::<SessionError>() {
        _ if method == Method::GET => true,
        Some(error) => !error.is_unknown(),
        None => false,
    };
    if has_changed_nothing {
        let why = net_quic::explain(&**error);
        return (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"));
    }
    // Sent again, it could undo what another client has written since.
    let text = "it may have been carried out: read the key before you write it again\n";
    (StatusCode::GATEWAY_TIMEOUT, text.into())
}

fn response((status, text): (StatusCode, String)) -> Response<String> {
    let mut response = Response::new(text);
    *response.status_mut() = status;
    response
}

/// What a key has, with its version as a header.
async fn read(
    group: &SessionPool,
    changes: &Changes,
    key: &str,
    after: Option<u64>,
) -> Response<String> {
    let entry = match changes.read(group, key, after).await {
        Ok(entry) => entry,
        Err(error) => return response(failure(&Method::GET, &error)),
    };
    let status = match entry.version {
        0 => StatusCode::NOT_FOUND,
        _ => StatusCode::OK,
    };
    let mut found = response((status, entry.value));
    let version = HeaderValue::from(entry.version);
    found.headers_mut().insert("version", version);
    found
}

/// Whichever node is asked, the group answers. An error is the client's mistake.
async fn answer(
    group: &SessionPool,
    changes: &Changes,
    request: Request<Incoming>,
) -> Result<Response<String>, Failure> {
    let method = request.method().clone();
    let key = request.uri().path().trim_start_matches('/').to_owned();
    let version = |query: &str| query.strip_prefix("after=")?.parse::<u64>().ok();
    let after = request.uri().query().map(version);
    let call = match method {
        Method::GET if after == Some(None) => {
            let text = "the only parameter is `after`, a version that was read before\n";
            return Ok(response((StatusCode::BAD_REQUEST, text.into())));
        }
        Method::GET => return Ok(read(group, changes, &key, after.flatten()).await),
        Method::PUT => {
            // An upload that breaks off is an error here, and changes nothing.
            let body = Limited::new(request.into_body(), VALUE_MAX).collect();
            let body = timeout(BODY_TIMEOUT, body).await??.to_bytes();
            let value = String::from_utf8(body.into())?;
            typed::command::<Store>(&Command::Put { key, value })?
        }
        Method::DELETE => typed::command::<Store>(&Command::Delete { key })?,
        _ => {
            let text = format!("there is no {method} here\n");
            return Ok(response((StatusCode::METHOD_NOT_ALLOWED, text)));
        }
    };
    Ok(response(match ask(group, call).await {
        Ok(_) => (StatusCode::NO_CONTENT, String::new()),
        Err(error) => failure(&method, &error),
    }))
}

async fn respond(
    group: &SessionPool,
    changes: &Changes,
    request: Request<Incoming>,
) -> Result<Response<String>, Infallible> {
    let mistake = |error: Failure| {
        let why = net_quic::explain(&*error);
        let text =
            format!("send text of at most {VALUE_MAX} bytes within {BODY_TIMEOUT:?}: {why}\n");
        response((StatusCode::BAD_REQUEST, text))
    };
    let answered = answer(group, changes, request).await;
    Ok(answered.unwrap_or_else(mistake))
}

/// Each connection has a task, so that one that waits holds up no other. Its `changes` are dropped when it has ended.
async fn serve(listener: TcpListener, group: SessionPool, changes: Changes) {
    let places = Arc::new(Semaphore::new(CONNECTIONS));
    while let Ok(place) = Arc::clone(&places).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            // The system has no file descriptor left, perhaps. Others may be closed soon.
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        let (group, changes) = (group.clone(), changes.clone());
        tokio::spawn(async move {
            let mut stopping = changes.stopping.clone();
            let (receiving, sending) = stream.into_split();
            let stream = TokioIo::new(tokio::io::join(receiving, Sending::new(sending)));
            let service = service_fn(|request| respond(&group, &changes, request));
            let mut http = http1::Builder::new();
            http.timer(TokioTimer::new())
                .header_read_timeout(IDLE_TIMEOUT);
            let mut connection = pin!(http.serve_connection(stream, service));
            // A client that has gone needs no answer.
            tokio::select! {
                _ = connection.as_mut() => {}
                _ = stopping.changed() => {
                    connection.as_mut().graceful_shutdown();
                    let _ = connection.await;
                }
            }
            drop(place);
        });
    }
}

async fn run() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = env::args().skip(1).collect();
    let [dir, addresses, run, node, http] = &words[..] else {
        return Err("usage: http_store DIR ADDRESS,ADDRESS,… run NODE HTTP-ADDRESS".into());
    };
    if run != "run" {
        return Err(format!("there is no command `{run}`").into());
    }
    // What the node has to say, such as who leads. It goes on when its terminal is closed.
    let log = tracing_subscriber::fmt().with_writer(std::io::stderr);
    log.with_ansi(false).log_internal_errors(false).init();
    let addresses: Result<Vec<_>, _> = addresses.split(',').map(str::parse).collect();
    let cluster = ClusterDir::open_or_create(dir.as_ref(), &addresses?)?;
    let node = NodeId(node.parse()?);
    let mut node = cluster
        .start::<Raft, _>(node, Typed(Store::default()))
        .await?;
    let group = cluster.client()?.session_pool(Duration::from_secs(10));
    let listener = TcpListener::bind(http).await;
    let listener = listener.map_err(|error| format!("cannot listen at {http}: {error}"))?;
    let (stop, stopping) = watch::channel(());
    let applied = node.watch().clone();
    let serving = tokio::spawn(serve(listener, group, Changes { applied, stopping }));
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        ended = node.wait() => return Ok(ended?),
        _ = terminate.recv() => {}
    }
    // First no new requests, then an answer to those that are open; and a node that leads hands over.
    serving.abort();
    stop.send_replace(());
    let _ = timeout(STOP_TIMEOUT, stop.closed()).await;
    Ok(node.shutdown().await?)
}

#[tokio::main]
async fn main() {
    if let Err(error) = run().await {
        eprintln!("{}", net_quic::explain(&*error));
        // To return would wait for the store, should it hang.
        process::exit(1);
    }
}

#[cfg(test)]
mod tests;
