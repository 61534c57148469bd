//! Frames over plain TCP, between nodes and from clients.

use crate::{Addresses, server::Input};
use raft::{NodeId, StoreError as Error};
use std::net::SocketAddr;
use tokio::{
    io::{self, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    sync::{mpsc, oneshot},
    time::{Duration, sleep, timeout},
};

pub(crate) const QUEUE_LENGTH: usize = 1_024;
const FRAME_BYTES_MAX: u32 = 80 << 20;
const NETWORK_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// A connection begins with the sender's node ID, or with one of these.
pub(crate) const CLIENT: u16 = 0;
pub(crate) const OPERATOR: u16 = u16::MAX;

pub(crate) fn frame(bytes: &[u8]) -> Vec<u8> {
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

/// Sends frames to `address` until the returned queue is dropped.
pub(crate) fn spawn_sender(id: NodeId, address: SocketAddr) -> mpsc::Sender<Vec<u8>> {
    let (message_tx, message_rx) = mpsc::channel(QUEUE_LENGTH);
    tokio::spawn(send_messages(id, address, message_rx));
    message_tx
}

async fn send_messages(id: NodeId, address: SocketAddr, mut message_rx: mpsc::Receiver<Vec<u8>>) {
    while !message_rx.is_closed() {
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

pub(crate) async fn accept_connections(listener: TcpListener, input_tx: mpsc::Sender<Input>) {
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
        if let CLIENT | OPERATOR = sender {
            let (response_tx, response_rx) = oneshot::channel();
            let input = if sender == CLIENT { Input::Request } else { Input::Manage };
            input_tx.send(input(String::from_utf8(bytes)?, response_tx)).await?;
            let response = response_rx.await?;
            stream.write_all(&frame(response.as_bytes())).await?;
        } else {
            input_tx.send(Input::Message(NodeId(sender), bytes)).await?;
        }
    }
}

async fn exchange(stream: TcpStream, request: &str) -> Result<String, Error> {
    let mut stream = BufReader::new(stream);
    stream.write_all(&frame(request.as_bytes())).await?;
    Ok(String::from_utf8(timeout(NETWORK_TIMEOUT, read_frame(&mut stream)).await??)?)
}

/// Tries the nodes in turn, as long as the request was certainly not executed. An operator's request
/// recognizes its own success, so it is also repeated after an unknown outcome.
pub(crate) async fn call(addresses: &Addresses, role: u16, request: &str) -> Result<String, Error> {
    let mut reason = "no node leads: start a majority of the nodes".to_owned();
    for address in addresses.values().cycle().take(200) {
        if let Ok(stream) = connect(*address, role).await {
            let response = exchange(stream, request).await.unwrap_or_default();
            match response.split_once(' ') {
                Some(("ok", value)) => return Ok(value.into()),
                Some(("error", text)) => return Err(text.into()),
                Some(("retry", "")) => {}
                Some(("retry", text)) => reason = text.into(),
                _ if role == OPERATOR => {
                    reason = "the outcome is unknown: repeat the command".into()
                }
                _ => {
                    return Err(
                        "the leader has changed or is silent, and the outcome is unknown".into()
                    );
                }
            }
        }
        sleep(RETRY_INTERVAL).await;
    }
    Err(reason.into())
}
