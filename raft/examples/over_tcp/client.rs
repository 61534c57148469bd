//! A client that tries each node in turn until the leader responds.

use crate::{
    Addresses, Failure,
    frames::{Connection, Request, Response},
    random,
};
use bytes::Bytes;
use consensus_core::{ClientId, Sequence};
use std::{net::SocketAddr, time::Duration};
use tokio::time::{Instant, sleep};

const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Applies a command at most once, in a new session.
pub(crate) async fn command(addresses: &Addresses, body: Bytes) -> Result<Bytes, Failure> {
    // Sequence 0 opens the session. Replicas recognize a retry by its client ID and sequence number.
    let client = ClientId(random());
    call(addresses, client, Sequence(0), Bytes::new()).await?;
    let result = call(addresses, client, Sequence(1), body).await;
    result.map_err(|error| format!("the command may have been applied: {error}").into())
}

/// Runs a linearizable query, which needs no session.
pub(crate) async fn query(addresses: &Addresses, body: Bytes) -> Result<Bytes, Failure> {
    call(addresses, ClientId(0), Sequence(1), body).await
}

/// Asks one node about its local state.
pub(crate) async fn inspect(
    address: SocketAddr,
    request: &Request,
) -> Result<Option<String>, Failure> {
    match exchange(address, request).await? {
        Response::Text { text } => Ok(text),
        _ => Err("unexpected response".into()),
    }
}

async fn call(
    addresses: &Addresses,
    client: ClientId,
    sequence: Sequence,
    body: Bytes,
) -> Result<Bytes, Failure> {
    let request = Request::Call { client, sequence, body };
    let deadline = Instant::now() + TIMEOUT;
    let mut last_error = String::new();
    while Instant::now() < deadline {
        for address in addresses.values() {
            last_error = match exchange(*address, &request).await {
                Ok(Response::Done { result }) => return Ok(result),
                Ok(Response::Failed { reason }) => return Err(reason.into()),
                Ok(Response::Text { .. }) => return Err("unexpected response".into()),
                Ok(Response::Retry { reason }) => format!("{address}: {reason}"),
                Err(error) => format!("{address}: {error}"),
            };
        }
        sleep(RETRY_DELAY).await;
    }
    Err(format!("no leader responded within {TIMEOUT:?}; last tried {last_error}").into())
}

async fn exchange(address: SocketAddr, request: &Request) -> Result<Response, Failure> {
    let mut connection = Connection::open(address, request).await?;
    Ok(connection.receive().await?.0)
}
