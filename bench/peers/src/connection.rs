//! A client connection to another system's server.

use bench::app::kv;
use bytes::Bytes;
use futures_util::future::join_all;
use zookeeper_client::{Acls, CreateMode, Error};

/// Concurrent requests while znodes are created; below the server's limit of 1,000.
const CREATE_BATCH_SIZE: usize = 500;

/// Clones share the connection.
#[derive(Clone)]
pub(crate) enum Connection {
    #[cfg(feature = "protoc")]
    Etcd(Box<etcd_client::KvClient>),
    ZooKeeper(zookeeper_client::Client),
}

impl Connection {
    pub(crate) async fn open(system: &str, endpoint: &str) -> Self {
        match system {
            #[cfg(feature = "protoc")]
            "etcd" => {
                let client = etcd_client::Client::connect([endpoint], None).await;
                Self::Etcd(Box::new(client.expect("etcd listens").kv_client()))
            }
            "zookeeper" => {
                let client = zookeeper_client::Client::connect(endpoint).await;
                Self::ZooKeeper(client.expect("ZooKeeper listens"))
            }
            other => panic!("this program was built without a client for {other}"),
        }
    }

    /// Creates the keys where a write cannot, so that every measured write is one request.
    pub(crate) async fn create_keys(&self, key_count: u64) {
        match self {
            #[cfg(feature = "protoc")]
            Self::Etcd(_) => {}
            Self::ZooKeeper(client) => {
                let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
                let paths: Vec<_> = (0..key_count).map(|key| znode(&kv::key(key))).collect();
                for paths in paths.chunks(CREATE_BATCH_SIZE) {
                    let requests = paths.iter().map(|path| client.create(path, &[], &options));
                    for result in join_all(requests).await {
                        assert!(matches!(result, Ok(_) | Err(Error::NodeExists)), "{result:?}");
                    }
                }
            }
        }
    }

    /// Returns when the write is durable on a majority.
    pub(crate) async fn put(&mut self, key: Bytes, value: Bytes) {
        match self {
            #[cfg(feature = "protoc")]
            Self::Etcd(client) => {
                client.put(key, value, None).await.expect("a healthy etcd");
            }
            Self::ZooKeeper(client) => {
                let write_result = client.set_data(&znode(&key), &value, None).await;
                write_result.expect("a healthy ZooKeeper");
            }
        }
    }
}

fn znode(key: &[u8]) -> String {
    let key_number = u64::from_be_bytes(key.try_into().expect("a key has eight bytes"));
    format!("/{key_number}")
}
