//! A key-value service on [`raft::Node`]: processes with their own tokio loop, plain TCP and
//! [`WalStore`]. Any of them may be killed at any time. See `docs/guides/own-transport.md`.
//!
//! The position of an address in the list is its node's ID.
//!
//! ```text
//! service() { cargo run -q --example tcp_service -- "$@"; }
//! A=127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
//! service /tmp/kv $A init             # once; or `import FILE`, with a line KEY=VALUE for each key
//! service /tmp/kv $A run 1            # and 2 and 3, each in its own terminal
//! service /tmp/kv $A put a hello
//! service /tmp/kv $A get a
//!
//! A=$A,127.0.0.1:7104                 # replace node 3 by node 4
//! service /tmp/kv $A add 4
//! service /tmp/kv $A run 4            # in another terminal
//! service /tmp/kv $A promote 4
//! service /tmp/kv $A remove 3
//!
//! B=127.0.0.1:7201,127.0.0.1:7202,127.0.0.1:7203
//! service /tmp/kv2 $B recover /tmp/kv 1 4     # a new cluster from the stopped survivors 1 and 4
//! ```
//!
//! Nothing authenticates a connection, so use it only on a trusted network. There are no sessions:
//! a `put` whose outcome is unknown fails, and may still be applied.

mod create;
mod members;
mod network;
mod server;
mod state;

// With its feature `wal`, `raft` exports this type too.
use consensus_core::node::WalStore;
use network::{CLIENT, OPERATOR, call};
use raft::{NodeId, StoreError as Error};
use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::ExitCode,
};

const USAGE: &str = "usage: tcp_service DIR ADDRESS,… init | import FILE | recover OLD_DIR NODE… | \
                     run NODE | put KEY VALUE | get KEY | add NODE | promote NODE | remove NODE";

type Addresses = BTreeMap<NodeId, SocketAddr>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let args: Vec<_> = std::env::args().skip(1).collect();
    let result = dispatch(&Vec::from_iter(args.iter().map(String::as_str))).await;
    result
        .inspect_err(|error| eprintln!("{error}"))
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

fn store_dir(dir: &str, id: NodeId) -> PathBuf {
    Path::new(dir).join(format!("data-{id}"))
}

fn parse_id(text: &str) -> Result<NodeId, Error> {
    Ok(NodeId(text.parse().map_err(|_| format!("`{text}` is not a node ID"))?))
}

async fn dispatch(args: &[&str]) -> Result<(), Error> {
    let [dir, addresses, command @ ..] = args else {
        return Err(USAGE.into());
    };
    let addresses = (1..).zip(addresses.split(',')).map(|(id, text)| {
        let address =
            text.parse().map_err(|_| format!("`{text}` is not an IP address and a port"))?;
        Ok((NodeId(id), address))
    });
    let addresses = addresses.collect::<Result<Addresses, Error>>()?;
    let output = match command {
        // Separate from `run`, so that a node that has lost its directory cannot vote again.
        ["init"] => return create::init(dir, &addresses),
        ["import", file] => create::import(dir, &addresses, file)?,
        ["recover", old_dir, survivors @ ..] => {
            create::recover(dir, &addresses, old_dir, survivors)?
        }
        ["run", id] => {
            let id = parse_id(id)?;
            return server::serve(id, WalStore::open(store_dir(dir, id))?, &addresses).await;
        }
        ["put" | "get", key, ..] if key.contains('=') => Err("a key cannot contain `=`")?,
        ["put", key, value] => call(&addresses, CLIENT, &format!("{key}={value}")).await?,
        ["get", key] => call(&addresses, CLIENT, key).await?,
        ["add", id] => members::add(dir, &addresses, parse_id(id)?).await?,
        [action @ ("promote" | "remove"), id] => {
            call(&addresses, OPERATOR, &format!("{action} {}", parse_id(id)?)).await?
        }
        _ => return Err(USAGE.into()),
    };
    println!("{output}");
    Ok(())
}
