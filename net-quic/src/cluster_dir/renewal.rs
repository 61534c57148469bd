//! Certificate renewal while nodes and clients run. All certificates of a cluster are issued on one day, so without
//! renewal they would all expire on one day.

use super::ClusterDir;
use crate::{
    ClusterCa, Endpoint, Identity, Name, NetError, Role, VALIDITY,
    node::{Host, RunningNode},
    pki::{identity, pem_file, revocation},
    transport::snapshots::blocking,
};
use consensus_core::platform;
use consensus_core::{NodeId, runtime::Runnable, sorted::SortedMap};
use futures_util::future::BoxFuture;
use rustls::pki_types::CertificateRevocationListDer;
use std::{
    fs, io,
    path::Path,
    sync::Weak,
    time::{Duration, SystemTime},
};
use tokio::{
    select,
    sync::watch,
    time::{Instant, sleep},
};

/// A certificate is renewed when it is valid for no longer than this.
const RENEWED_BEFORE: Duration = Duration::from_secs(30 * 24 * 3600);

/// The same for a certificate of an authority that is being replaced. Others refuse one of the new authority until they have
/// read its certificate, for which an operator has time until then.
const EXCHANGED_BEFORE: Duration = Duration::from_secs(24 * 3600);

/// How long it waits before it looks again, at least and at most.
const PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15 * 60));

/// How long after it was first seen a list of revoked certificates is used. By then every process that uses this folder has
/// looked into it twice, and has its new key. A process that still had the old one would be cut off until it looks again.
/// A revoked key is refused within an hour: this and the time until the first look.
const REVOKED_AFTER: Duration = PAUSE.1.saturating_mul(2);

type Lists = Vec<CertificateRevocationListDer<'static>>;

/// Makes a node or a client use an identity.
pub(super) type Reload<T> = for<'a> fn(&'a T, &'a Identity) -> BoxFuture<'a, Result<(), NetError>>;

const RELOAD_NODE: Reload<Endpoint> = |node, identity| Box::pin(node.reload_if_accepted(identity));

/// Has `owner` use what is new in the cluster's folder: another certificate, which was renewed here or which an operator has
/// put in its place; other authorities; further lists of revoked certificates.
/// `ends` tells when the owner's certificate expires, and `revoked` the lists that it has. Returns once the owner is gone.
pub(super) async fn watch<T>(
    cluster: ClusterDir,
    role: Role,
    mut ends: watch::Receiver<SystemTime>,
    owner: Weak<T>,
    revoked: fn(&T) -> Lists,
    reload: Reload<T>,
) {
    // Only a change of the files is news: the program may have given its owner another certificate or other authorities.
    let files = [cluster.files(role).0, cluster.dir.join("ca.pem")];
    let read = move || -> Result<_, NetError> {
        let [own, trusted] = &files;
        Ok([
            identity::certificates(own)?,
            identity::certificates(trusted)?,
        ])
    };
    let mut seen = blocking(read).await.ok();
    let mut lists_seen = SortedMap::new();
    let mut told = String::new();
    loop {
        let not_after = *ends.borrow_and_update();
        let left = not_after.duration_since(platform::wall_clock());
        let wait = left.unwrap_or_default() / 3;
        select! {
            () = sleep(wait.clamp(PAUSE.0, PAUSE.1)) => {}
            changed = ends.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            }
        }
        let folder = cluster.clone();
        let found = blocking(move || {
            let found = folder.without_lists(role)?;
            // Without its lists, an owner that runs still has its own, and needs the certificate all the same.
            let (lists, unread) = match folder.lists(&found) {
                Ok(lists) => (lists, None),
                Err(error) => (Vec::new(), Some(error)),
            };
            Ok::<_, NetError>((found.revoking(lists), unread))
        })
        .await;
        let Some(owner) = owner.upgrade() else {
            return;
        };
        let taken = async {
            let (found, unread) = found?;
            let present = [found.chain().to_vec(), found.trust().to_vec()];
            // One of another authority or for another key may end sooner than that in use.
            let has_changed = seen.as_ref().is_some_and(|seen| *seen != present);
            let is_longer = found.name().not_after > not_after;
            let (found, has_more) = with_lists(found, revoked(&owner), &mut lists_seen);
            if is_longer || has_changed || has_more {
                reload(&owner, &found).await?;
            }
            seen = Some(present);
            unread.map_or(Ok(()), Err)
        };
        // The owner goes on with what it has.
        let error = taken.await.err().map(|error| error.to_string());
        let error = error.unwrap_or_default();
        if !error.is_empty() && error != told {
            let folder = cluster.dir.display();
            tracing::warn!("not all that is in {folder} for {role} is used: {error}");
        }
        told = error;
    }
}

/// An identity with the lists that its owner has as well, and whether it has any that the owner lacks. A program may have
/// given its owner lists that are not in the folder. `seen` tells when each list of the folder was first seen.
fn with_lists(
    found: Identity,
    used: Lists,
    seen: &mut SortedMap<Vec<u8>, Instant>,
) -> (Identity, bool) {
    let now = Instant::now();
    // The newest go first: of two lists of an authority, TLS reads the first.
    let mut lists = found.revoked().to_vec();
    lists.retain(|list| {
        let since = *seen.entry(list.to_vec()).or_insert(now);
        used.contains(list) || now - since >= REVOKED_AFTER
    });
    let has_more = lists.iter().any(|list| !used.contains(list));
    for list in used {
        if !lists.contains(&list) {
            lists.push(list);
        }
    }
    (found.revoking(lists), has_more)
}

/// Whether a certificate ends within this time, or has ended.
fn ends_within(certificate: &Path, time: Duration) -> Result<bool, NetError> {
    let chain = identity::certificates(certificate)?;
    let name = chain.first().map(Name::of).transpose()?;
    let soon = platform::wall_clock() + time;
    Ok(name.is_some_and(|name| name.not_after < soon))
}

impl ClusterDir {
    /// The certificate and key of a role. It refuses the certificates that `revoked.pem` in this folder revokes, if there is
    /// such a file. A certificate that ends within 30 days is renewed if the authority's key
    /// is in this folder: a cluster outlives its certificates. While the authority is [replaced](ClusterCa::replace), those of
    /// the old one are renewed on their last day: before that, nodes may not know the new one.
    ///
    /// Nodes and clients that this folder has started look every 15 minutes whether another certificate, other authorities or
    /// more revoked certificates are here, and use them without a restart. They begin to refuse revoked certificates half an
    /// hour later, when every process that uses this folder has its new key. To have a node do so at once, call
    /// `node.reload(&cluster.identity(Role::Node(node.id()))?)`.
    ///
    /// # Errors
    /// When they cannot be read, or the certificate has ended and cannot be renewed.
    pub fn identity(&self, role: Role) -> Result<Identity, NetError> {
        let identity = self.without_lists(role)?;
        let lists = self.lists(&identity)?;
        Ok(identity.revoking(lists))
    }

    /// The identity with which a node starts.
    ///
    /// # Errors
    /// As [`identity`](Self::identity), and if the certificate is revoked.
    pub(super) fn node_identity(&self, node: NodeId) -> Result<Identity, NetError> {
        let identity = self.identity(Role::Node(node))?;
        identity.verify()?;
        Ok(identity)
    }

    fn without_lists(&self, role: Role) -> Result<Identity, NetError> {
        let (certificate, key) = self.files(role);
        if self.dir.join("ca.key").exists()
            && ends_within(&certificate, RENEWED_BEFORE)?
            && let Err(error) = self.renew_in_time(&certificate, &key)
        {
            tracing::warn!("the certificate of {role} expires soon and is not renewed: {error}");
        }
        Identity::load(&certificate, &key, &self.dir.join("ca.pem"))
    }

    fn lists(&self, identity: &Identity) -> Result<Lists, NetError> {
        let file = self.dir.join("revoked.pem");
        match pem_file::is_there(&file) {
            true => revocation::read(&file, identity),
            false => Ok(Lists::new()),
        }
    }

    /// Renews a certificate, unless it can wait until all nodes trust the authority that would sign it.
    fn renew_in_time(&self, certificate: &Path, key: &Path) -> Result<(), NetError> {
        let authority = ClusterCa::load(&self.dir)?;
        let trusted = identity::certificates(&self.dir.join("ca.pem"))?;
        let own = identity::certificates(certificate)?;
        let is_of_another = trusted.len() > 1 && !authority.has_issued(&own[0]);
        if is_of_another && !ends_within(certificate, EXCHANGED_BEFORE)? {
            return Ok(());
        }
        authority.renew(certificate, key, VALIDITY).map(drop)
    }

    /// Renews all certificates of this folder whose keys are here, for the same keys. For a cluster on several machines:
    /// call this every 60 days where `ca.key` is, then copy `node-N.pem` to node N and `client.pem` to the clients. They
    /// use it within an hour.
    ///
    /// # Errors
    /// When the authority's key is not here, or a certificate or key cannot be read or written. The others are renewed all
    /// the same.
    pub fn renew(&self) -> Result<Vec<Name>, NetError> {
        let authority = ClusterCa::load(&self.dir)?;
        let unread = |source| NetError::File {
            what: "read",
            file: self.dir.clone(),
            source,
        };
        let entries = fs::read_dir(&self.dir).map_err(unread)?;
        let mut files = entries
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>()
            .map_err(unread)?;
        files.retain(|file| {
            let is_certificate = file.extension().is_some_and(|kind| kind == "pem");
            // A Mac leaves a `._client.pem` beside `client.pem` on other systems' disks.
            let name = file.file_name().unwrap_or_default().as_encoded_bytes();
            is_certificate
                && !name.starts_with(b".")
                && !file.ends_with("ca.pem")
                && file.with_extension("key").exists()
                && !is_of_others(file)
        });
        files.sort();
        let renewed = files.iter().map(|file| {
            let renewed = authority.renew(file, &file.with_extension("key"), VALIDITY);
            renewed.inspect_err(|error| {
                tracing::warn!("{} is not renewed: {error}", file.display());
            })
        });
        // The first error ends the second collection alone.
        let renewed: Vec<_> = renewed.collect();
        renewed.into_iter().collect()
    }

    /// Has a node use the certificates that are renewed in this folder, without a restart. Nodes that this folder
    /// [starts](Self::start) do so anyway; this is for one that was started with its [settings](Self::settings) alone.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn keep_renewed<A: Runnable>(&self, node: &RunningNode<A>) {
        let (ends, owner) = node.certificate();
        let (cluster, role) = (self.clone(), Role::Node(node.id()));
        let (revoked, reload) = (Endpoint::revoked, RELOAD_NODE);
        tokio::spawn(watch(cluster, role, ends, owner, revoked, reload));
    }

    pub(super) fn keep_host_renewed(&self, host: &Host) {
        let (ends, owner) = host.certificate();
        let (cluster, role) = (self.clone(), Role::Node(host.id()));
        let (revoked, reload) = (Endpoint::revoked, RELOAD_NODE);
        tokio::spawn(watch(cluster, role, ends, owner, revoked, reload));
    }
}

/// Whether a file begins with the certificate of an authority, such as a saved one, or of another program.
fn is_of_others(file: &Path) -> bool {
    let Ok(all) = identity::certificates(file) else {
        return false;
    };
    let name = all.first().map(Name::of);
    !name.is_some_and(|name| name.is_ok_and(|name| name.role != Role::Authority))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        os::unix::fs::symlink,
        sync::{Arc, Mutex},
    };

    /// On tokio's clock, on which hours take no time.
    #[tokio::test(start_paused = true)]
    async fn a_running_process_takes_what_is_new_in_its_folder_and_lists_after_keys() {
        let dir = std::env::temp_dir().join(format!("net-quic-gains-{}", std::process::id()));
        let cluster = ClusterDir::open_or_create(&dir, &["127.0.0.1:1".parse().unwrap()]).unwrap();
        let (role, authority) = (Role::Client, ClusterCa::load(&dir).unwrap());
        let (certificate, key) = cluster.files(role);
        let revoke = |role| {
            let gone = authority.issue(role).unwrap();
            authority.revoke(&[&gone.chain()[0]]).unwrap()
        };
        // The program has been given a list from elsewhere.
        let own = revoke(Role::Operator);
        let first = cluster.identity(role).unwrap().revoking(vec![own.clone()]);
        let (_ends, receiver) = watch::channel(first.name().not_after);
        let owner = Arc::new(Mutex::new(first));
        tokio::spawn(watch(
            cluster,
            role,
            receiver,
            Arc::downgrade(&owner),
            |owner| owner.lock().unwrap().revoked().to_vec(),
            |owner, identity| {
                *owner.lock().unwrap() = identity.clone();
                Box::pin(async { Ok(()) })
            },
        ));
        let until = async |holds: &dyn Fn(&Identity) -> bool| {
            for _ in 0..100 {
                sleep(PAUSE.1).await;
                if holds(&owner.lock().unwrap()) {
                    return;
                }
            }
            panic!("{:?}", owner.lock().unwrap());
        };
        until(&|used| used.trust().len() == 1).await;

        // As `cargo xtask certs DIR --replace client` does, in the folder that all processes use.
        let (list, replaced) = (revoke(role), Instant::now());
        fs::write(dir.join("revoked.pem"), identity::pem("X509 CRL", &list)).unwrap();
        let new = authority.issue(role).unwrap();
        new.save(&certificate, &key).unwrap();
        until(&|used| used.chain() == new.chain()).await;
        assert_eq!(owner.lock().unwrap().revoked().len(), 1, "not yet");
        until(&|used| used.revoked().len() == 2).await;
        assert_eq!(owner.lock().unwrap().revoked(), [list, own]);
        // Another process may not have looked before.
        assert!(replaced.elapsed() >= 2 * PAUSE.1);

        // As when the disk with the list is not mounted, which keeps no new key from its use.
        fs::remove_file(dir.join("revoked.pem")).unwrap();
        symlink("unmounted/revoked.pem", dir.join("revoked.pem")).unwrap();
        let new = authority.issue(role).unwrap();
        new.save(&certificate, &key).unwrap();
        until(&|used| used.chain() == new.chain()).await;
        assert_eq!(owner.lock().unwrap().revoked().len(), 2);

        let cluster = Name::of(authority.certificate()).unwrap().cluster;
        let other = ClusterCa::generate(cluster).unwrap();
        let both = [authority.certificate(), other.certificate()];
        let both: String = both.map(|one| identity::pem("CERTIFICATE", one)).concat();
        fs::write(dir.join("ca.pem"), both).unwrap();
        until(&|used| used.trust().len() == 2).await;

        // It ends sooner than the one in use.
        let now = SystemTime::now();
        let new = other.issue_between(role, now - PAUSE.1, now + VALIDITY / 2);
        let new = new.unwrap();
        new.save(&certificate, &key).unwrap();
        until(&|used| used.chain() == new.chain()).await;
        fs::remove_dir_all(&dir).unwrap();
    }
}
