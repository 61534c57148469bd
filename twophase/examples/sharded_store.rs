//! A key-value store on three machines, with transactions across its three shards. It survives the
//! failure of any one machine.
//!
//! ```text
//! A=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003                             # in every terminal
//! cargo run -p twophase --example sharded_store -- /tmp/shards $A run 1      # also 2 and 3
//! cargo run -p twophase --example sharded_store -- /tmp/shards $A put ann 70 bob 30
//! cargo run -p twophase --example sharded_store -- /tmp/shards $A move ann bob 25 rent
//! cargo run -p twophase --example sharded_store -- /tmp/shards $A get ann bob
//! ```
//!
//! Each machine holds a replica of every shard. The leader of a shard runs the shard's two-phase
//! commit node, whose records are kept in the shard's log. If you kill a machine during a `move`,
//! the next leaders of its shards commit or abort the transaction. If you kill the client and
//! repeat its command with the same name, the money moves only once.

use bytes::Bytes;
use consensus_core::{
    NodeId, Wire as _, kv,
    sharded::{
        Options, Sharded,
        store::{Item, Operation, Outcome, Step, shard_of},
    },
};
use net_quic::{ClusterDir, Session, node};
use raft::Raft;
use std::{env, error::Error, io::Write as _, process::ExitCode, time::Duration};
use tracing_appender::non_blocking::NonBlocking;
use twophase::TwoPhase;

/// Raft replicates each shard, and two-phase commit coordinates transactions across shards.
type Machine = Sharded<Raft, TwoPhase>;

const USAGE: &str = "usage: sharded_store DIR ADDRESS,ADDRESS,ADDRESS COMMAND
  run NODE                 start a machine
  put KEY VALUE ...        write all of these, or none
  get KEY ...              read all of these at one moment
  move FROM TO AMOUNT [NAME]
                           take from one number and add to another; once, if it has a NAME
  rename OLD NEW           move the value of OLD to NEW, which must have none";

#[tokio::main]
async fn main() -> ExitCode {
    // A bounded queue, so that a stalled reader of standard error cannot block a node.
    let (mut stderr, _flush) = tracing_appender::non_blocking(std::io::stderr());
    let Err(error) = run(stderr.clone()).await else {
        return ExitCode::SUCCESS;
    };
    let _ = writeln!(stderr, "{}", net_quic::explain(&*error));
    ExitCode::FAILURE
}

async fn run(stderr: NonBlocking) -> Result<(), Box<dyn Error>> {
    let args: Vec<String> = env::args().skip(1).collect();
    let [dir, addresses, command, args @ ..] = &args[..] else {
        return Err(USAGE.into());
    };
    let addresses: Result<Vec<_>, _> = addresses.split(',').map(str::parse).collect();
    let cluster = ClusterDir::open_or_create(dir.as_ref(), &addresses?)?;
    if let ("run", [node]) = (&**command, args) {
        // Log the node's messages, such as leader changes.
        let subscriber = tracing_subscriber::fmt().with_writer(stderr);
        subscriber.with_ansi(false).init();
        let settings = cluster.settings::<Machine>(NodeId(node.parse()?))?;
        let mut node = node::start(settings).await?;
        return Ok(node.wait().await?);
    }
    // Opening a session waits for the cluster, so await it only after validating the command.
    let store = Store::connect(&cluster);
    let keys: Vec<Bytes> = args.iter().map(|arg| arg.clone().into()).collect();
    match (&**command, &keys[..]) {
        ("put", pairs) if !pairs.is_empty() && pairs.len().is_multiple_of(2) => {
            let (pairs, _) = pairs.as_chunks::<2>();
            let steps = pairs.iter().cloned();
            let steps = steps.map(|[key, value]| Step::Put { key, value });
            store.await?.transact(steps.collect()).await
        }
        ("get", keys) if !keys.is_empty() => {
            let items = store.await?.read(keys).await?;
            for (key, item) in keys.iter().zip(items) {
                println!("{} = {}", key.escape_ascii(), format_value(&item));
            }
            Ok(())
        }
        ("move", [from, to, _] | [from, to, _, _]) => {
            let amount: u32 = args[2].parse()?;
            let amount = i64::from(amount);
            let steps = [(from, -amount), (to, amount)]
                .map(|(key, amount)| Step::Add { key: key.clone(), amount });
            let mut steps = Vec::from(steps);
            let mut store = store.await?;
            if let Some(transfer_name) = args.get(3) {
                steps.extend(store.deduplication_steps(transfer_name, args[..3].join(" ")).await?);
            }
            store.transact(steps).await
        }
        ("rename", [old_key, new_key]) => store.await?.rename(old_key, new_key).await,
        _ => Err(USAGE.into()),
    }
}

struct Store {
    /// Retries a call on other machines until it gets a response. The store executes the call only
    /// once.
    session: Session,
}

impl Store {
    async fn connect(cluster: &ClusterDir) -> Result<Self, Box<dyn Error>> {
        let session = cluster.client()?.session(Duration::from_secs(10)).await?;
        Ok(Self { session })
    }

    async fn call(&mut self, operation: Operation) -> Result<Outcome, Box<dyn Error>> {
        let response = self.session.call(kv::encode(&operation)).await?;
        Ok(Outcome::decode(response)?)
    }

    async fn read(&mut self, keys: &[Bytes]) -> Result<Vec<Item>, Box<dyn Error>> {
        let keys = keys.to_vec();
        match self.call(Operation::Read { keys }).await? {
            Outcome::Values { items } => Ok(items),
            Outcome::Refused { reason } => Err(reason.escape_ascii().to_string().into()),
            other => Err(format!("unexpected response: {other:?}").into()),
        }
    }

    async fn transact(&mut self, steps: Vec<Step>) -> Result<(), Box<dyn Error>> {
        let shard_count = Options::<Raft, TwoPhase>::default().shards;
        let mut involved_shards: Vec<u16> =
            steps.iter().map(|s| shard_of(s.key(), shard_count).0).collect();
        involved_shards.sort_unstable();
        involved_shards.dedup();
        match self.call(Operation::Transact { steps }).await? {
            Outcome::Committed { transaction } => {
                println!("committed at shards {involved_shards:?} as {transaction}");
                Ok(())
            }
            Outcome::Refused { reason } => {
                Err(format!("nothing was changed: {}", reason.escape_ascii()).into())
            }
            other => Err(format!("unexpected response: {other:?}").into()),
        }
    }

    /// The steps that record a transfer's name in the store, so that it happens only once. The
    /// session deduplicates retries only within this process; without the name, a later process
    /// could not tell whether the money was moved.
    async fn deduplication_steps(
        &mut self,
        transfer_name: &str,
        description: String,
    ) -> Result<[Step; 2], Box<dyn Error>> {
        let key = Bytes::from(format!("moved/{transfer_name}"));
        let steps = [
            Step::Expect { key: key.clone(), version: None },
            Step::Put { key: key.clone(), value: description.into() },
        ];
        let items = self.read(&[key]).await?;
        match items.into_iter().find_map(|item| item.value) {
            Some(earlier_description) => Err(format!(
                "{transfer_name} was moved before: {}",
                earlier_description.escape_ascii()
            )
            .into()),
            None => Ok(steps),
        }
    }

    /// A transaction that depends on earlier reads. It is rejected if a key has changed since.
    async fn rename(&mut self, old_key: &Bytes, new_key: &Bytes) -> Result<(), Box<dyn Error>> {
        let items = self.read(&[old_key.clone(), new_key.clone()]).await?;
        let [old_item, new_item] = &items[..] else {
            return Err("two keys have two values".into());
        };
        let Some(value) = old_item.value.clone() else {
            return Err(format!("{} has no value", old_key.escape_ascii()).into());
        };
        if new_item.value.is_some() {
            return Err(format!("{} has a value already", new_key.escape_ascii()).into());
        }
        let expect_unchanged =
            |key: &Bytes, item: &Item| Step::Expect { key: key.clone(), version: item.version };
        self.transact(vec![
            expect_unchanged(old_key, old_item),
            expect_unchanged(new_key, new_item),
            Step::Delete { key: old_key.clone() },
            Step::Put { key: new_key.clone(), value },
        ])
        .await
    }
}

fn format_value(item: &Item) -> String {
    let value = item.value.as_ref();
    value.map_or("(none)".into(), |value| value.escape_ascii().to_string())
}
