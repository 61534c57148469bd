//! Large values, whose content shows whether they were stored and returned intact.

use super::{clients::read_with_retries, cluster::Cluster, violation};
use bytes::Bytes;
use consensus_core::{Contract, Violation, Wire as _, kv};
use futures_util::future::join_all;
use net_quic::Client;
use std::time::Duration;
use tokio::time::sleep;

const PROPERTY: &str = "large_values_intact";
const KEY_COUNT: u64 = 8;
/// Each value repeats a pattern of this length. It is prime, so a displaced packet or sector shows.
const PATTERN_BYTES: usize = 251;

fn key_name(key: u64) -> String {
    // Short, because some nodes reject longer commands.
    format!("L{key}")
}

fn get_request(key: u64) -> Bytes {
    kv::encode(&kv::Operation::Get { key: key_name(key).into() })
}

/// A value that begins with `salt`. The rest depends on all three arguments.
fn generate_value(key: u64, salt: u8, length: usize) -> Vec<u8> {
    let pattern_byte =
        |offset| consensus_core::digest(&(key, salt, length, offset)).to_be_bytes()[3];
    let pattern: Vec<_> = [salt].into_iter().chain((1..PATTERN_BYTES).map(pattern_byte)).collect();
    let mut value = pattern.repeat(length.div_ceil(PATTERN_BYTES));
    value.truncate(length);
    value
}

/// `is_written` tells whether a write of the key was acknowledged before this read began.
fn check_read_result(
    cluster: &Cluster,
    key: u64,
    is_written: bool,
    result: Bytes,
) -> Result<(), Violation> {
    let defect = match kv::Outcome::decode(result) {
        Ok(kv::Outcome::Value { value: read_value, .. }) => match read_value.first() {
            None if !is_written => return Ok(()),
            None => "is missing",
            Some(salt) if read_value == generate_value(key, *salt, read_value.len()) => {
                cluster.count_check(PROPERTY, 1);
                return Ok(());
            }
            Some(_) => "has bytes that no client wrote",
        },
        _ => "is not a value",
    };
    Err(violation(PROPERTY, format!("`{}` {defect}", key_name(key))))
}

/// Reads one of the keys that were written. Comparing the replicas covers the other copies.
pub(super) async fn read_back(cluster: &Cluster) -> Result<(), Violation> {
    let written_keys = Vec::from_iter(cluster.large_keys.borrow().clone());
    if written_keys.is_empty() {
        return Ok(());
    }
    let (group, key) = cluster.pick(&written_keys);
    let result =
        read_with_retries(&cluster.client()?.group(group), None, &get_request(key), &|_| true)
            .await?;
    check_read_result(cluster, key, true, result)
}

/// Writes keys that the checker ignores, so that messages span packets, logs span segments and
/// snapshots take time.
pub(super) async fn write(
    cluster: &Cluster,
    client: &Client,
    end_time: Duration,
) -> Result<(), Violation> {
    if cluster.launcher.contract() != Contract::ReplicatedLog
        || !cluster.has_huge_values && cluster.one_in(2)
    {
        return Ok(());
    }
    let pool_for_group = |group| client.group(group).session_pool(Duration::from_secs(2));
    let pools: Vec<_> = cluster.groups().into_iter().map(pool_for_group).collect();
    while cluster.world.elapsed() < end_time {
        let key = cluster.random(1..=KEY_COUNT);
        let value_bytes = match cluster.has_huge_values {
            true => 32 << 10 << cluster.random(0..=4),
            false => 256 << cluster.random(0..=7),
        };
        let put = kv::put(
            key_name(key).as_bytes(),
            &generate_value(key, cluster.random(0..=255) as u8, value_bytes),
        );
        // Sometimes all groups at once, so that they compete for the links and the disk.
        let (target_group, is_burst) = (cluster.pick(&cluster.groups()), cluster.one_in(8));
        let targets = pools.iter().zip(cluster.groups());
        let targets = targets.filter(|(_, group)| is_burst || *group == target_group);
        let writes_per_group = if is_burst { 4 } else { 1 };
        let targets = targets.flat_map(|target| std::iter::repeat_n(target, writes_per_group));
        let put = &put;
        join_all(targets.map(|(pool, group)| async move {
            if pool.call(put.clone()).await.is_ok() {
                cluster.large_keys.borrow_mut().insert((group, key));
            }
        }))
        .await;
        if is_burst {
            // More responses than a connection holds at a time.
            let is_written = cluster.large_keys.borrow().contains(&(target_group, key));
            let read_results =
                join_all((0..6).map(|_| pools[target_group.0 as usize].call(get_request(key))))
                    .await;
            for result in read_results.into_iter().flatten() {
                check_read_result(cluster, key, is_written, result)?;
            }
        }
        sleep(Duration::from_millis(cluster.random(0..=400))).await;
    }
    Ok(())
}
