//! The wire format: frames with a length prefix. The first frame of a connection is a [`Request`].

use crate::Failure;
use bytes::Bytes;
use consensus_core::{
    ClientId, ClusterId, NodeId, Sequence, Wire, codec, contract::replicated_log::Manifest,
};
use std::{net::SocketAddr, time::Duration};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    time::timeout,
};

/// Must exceed the largest command, because a message that is always dropped blocks the log.
pub(crate) const FRAME_BYTES_MAX: usize = 8 << 20;
/// Timeout for connecting, sending a frame or receiving one. Without it, TCP would take many
/// minutes to notice a machine that has lost power.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) enum Request {
    /// Followed by Raft messages.
    Messages { cluster: ClusterId, from: NodeId },
    /// Followed by the snapshot file in [`Chunk`]s.
    Snapshot { cluster: ClusterId, from: NodeId, manifest: Manifest },
    /// A client's command or query.
    Call { client: ClientId, sequence: Sequence, body: Bytes },
    /// Reads the node's own copy of a key.
    Peek { key: String },
    /// Reads the node's counters.
    Status {},
}

codec! { Request version 1 {
    1 since 1 Control => Messages { cluster, from },
    2 since 1 Bulk => Snapshot { cluster, from, manifest },
    3 since 1 Log => Call { client, sequence, body },
    4 since 1 Control => Peek { key },
    5 since 1 Control => Status {},
} }

pub(crate) enum Chunk {
    Data { bytes: Bytes },
}

codec! { Chunk version 1 { 1 since 1 Bulk => Data { bytes } } }

pub(crate) enum Response {
    Done {
        result: Bytes,
    },
    /// Send the same request to another node, or later.
    Retry {
        reason: String,
    },
    Failed {
        reason: String,
    },
    Text {
        text: Option<String>,
    },
}

codec! { Response version 1 {
    1 since 1 Log => Done { result },
    2 since 1 Control => Retry { reason },
    3 since 1 Control => Failed { reason },
    4 since 1 Control => Text { text },
} }

/// Appends `value` to `out` as one frame.
pub(crate) fn encode(value: &impl Wire, out: &mut Vec<u8>) {
    let start = out.len();
    out.extend([0; 4]);
    value.encode(out);
    let length = u32::try_from(out.len() - start - 4).unwrap_or(u32::MAX);
    out[start..start + 4].copy_from_slice(&length.to_be_bytes());
}

pub(crate) struct Connection(BufReader<TcpStream>);

impl Connection {
    pub(crate) fn new(stream: TcpStream) -> Result<Self, Failure> {
        stream.set_nodelay(true)?;
        Ok(Self(BufReader::new(stream)))
    }

    pub(crate) async fn open(address: SocketAddr, request: &Request) -> Result<Self, Failure> {
        let mut connection = Self::new(timeout(TIMEOUT, TcpStream::connect(address)).await??)?;
        connection.send(request).await?;
        Ok(connection)
    }

    pub(crate) async fn send(&mut self, value: &impl Wire) -> Result<(), Failure> {
        let mut frame = Vec::new();
        encode(value, &mut frame);
        self.send_encoded(&frame).await
    }

    pub(crate) async fn send_encoded(&mut self, frames: &[u8]) -> Result<(), Failure> {
        Ok(timeout(TIMEOUT, self.0.write_all(frames)).await??)
    }

    /// Returns the next value and its encoded size.
    pub(crate) async fn receive<T: Wire>(&mut self) -> Result<(T, usize), Failure> {
        let length = timeout(TIMEOUT, self.0.read_u32()).await?? as usize;
        if length > FRAME_BYTES_MAX {
            return Err(format!("a frame of {length} bytes exceeds {FRAME_BYTES_MAX}").into());
        }
        let mut frame = vec![0; length];
        timeout(TIMEOUT, self.0.read_exact(&mut frame)).await??;
        Ok((T::decode(frame.into())?, length))
    }
}
