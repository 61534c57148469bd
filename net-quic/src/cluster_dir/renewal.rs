//! Renews certificates while nodes and clients run. All certificates of a cluster are issued on the
//! same day, and would otherwise expire together.

use super::ClusterDir;
use crate::{
    ClusterCa, Endpoint, Identity, IdentityWatcher, Name, NetError, Role, VALIDITY,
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
    time::{Instant, sleep_until},
};

/// A certificate is renewed this long before it expires.
const RENEWAL_LEAD_TIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// The same for a certificate of a CA that is being replaced. Peers reject certificates of the new
/// CA until they trust it, so the operator gets as much time as possible to distribute it.
const OLD_CA_RENEWAL_LEAD_TIME: Duration = Duration::from_secs(24 * 3600);

/// The shortest and the longest interval between checks of the directory.
const POLL_INTERVAL_BOUNDS: (Duration, Duration) =
    (Duration::from_secs(1), Duration::from_secs(15 * 60));

/// How soon a jump of the wall clock is noticed.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The delay between first seeing a revocation list and enforcing it. By then every process that
/// uses this directory has checked it twice and loaded its new key; otherwise it would be cut off
/// until its next check. With the time until the first check, a revoked key is rejected within an
/// hour.
const REVOCATION_DELAY: Duration = POLL_INTERVAL_BOUNDS.1.saturating_mul(2);

type Crls = Vec<CertificateRevocationListDer<'static>>;

/// Switches a node or a client to a new identity.
pub(super) type Reload<T> = for<'a> fn(&'a T, &'a Identity) -> BoxFuture<'a, Result<(), NetError>>;

const RELOAD_NODE: Reload<Endpoint> = |node, identity| Box::pin(node.reload_if_accepted(identity));

/// Polls the cluster directory, and reloads `owner` when it has a new certificate, other CAs or
/// more revocation lists. `expiry` is the expiry of the owner's certificate, and `current_crls` returns
/// its lists. Returns once the owner is dropped.
pub(super) async fn watch<T>(
    cluster: ClusterDir,
    role: Role,
    mut expiry: watch::Receiver<SystemTime>,
    owner: Weak<T>,
    current_crls: fn(&T) -> Crls,
    reload: Reload<T>,
) {
    // React only to changes of the files, because the program may have given `owner` another
    // certificate or other CAs itself.
    let files = [cluster.identity_paths(role).0, cluster.dir.join("ca.pem")];
    let read_certificate_files = move || -> Result<_, NetError> {
        let [certificate_file, ca_file] = &files;
        Ok([identity::read_certificates(certificate_file)?, identity::read_certificates(ca_file)?])
    };
    let mut previous_certificates = blocking(read_certificate_files).await.ok();
    let mut crls_first_seen = SortedMap::new();
    let (certificate_file, key_file) = cluster.identity_paths(role);
    let [ca_file, crl_file] = ["ca.pem", "revoked.pem"].map(|name| cluster.dir.join(name));
    let paths = vec![certificate_file, key_file, ca_file, crl_file];
    let mut watcher = IdentityWatcher::new(move || paths.clone());
    loop {
        let not_after = *expiry.borrow_and_update();
        let remaining_validity = not_after.duration_since(platform::wall_clock());
        let poll_interval = remaining_validity.unwrap_or_default() / 3;
        let poll_interval = poll_interval.min(watcher.retry_in().unwrap_or(poll_interval));
        select! {
            () = sleep_on_both_clocks(poll_interval.clamp(POLL_INTERVAL_BOUNDS.0, POLL_INTERVAL_BOUNDS.1)) => {}
            changed = expiry.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            }
        }
        let cluster_dir = cluster.clone();
        let read_identity = move || {
            let identity = cluster_dir.load_identity_without_crls(role)?;
            // If the lists are unreadable, the owner keeps its current ones but still gets the
            // certificate.
            let (crls, crl_error) = match cluster_dir.read_crls(&identity) {
                Ok(crls) => (crls, None),
                Err(error) => (Vec::new(), Some(error)),
            };
            Ok::<_, NetError>((identity.revoking(crls), crl_error))
        };
        let load_result = watcher.read(read_identity).await;
        let Some(owner) = owner.upgrade() else {
            return;
        };
        let reload_attempt = async {
            let (loaded_identity, crl_error) = load_result?;
            let current_certificates =
                [loaded_identity.chain().to_vec(), loaded_identity.trust().to_vec()];
            // A certificate from another CA or for another key may expire sooner than the current
            // one.
            let certificates_changed =
                previous_certificates.as_ref().is_some_and(|previous_certificates| {
                    *previous_certificates != current_certificates
                });
            let expires_later = loaded_identity.name().not_after > not_after;
            let (loaded_identity, has_new_crl) =
                merge_crls(loaded_identity, current_crls(&owner), &mut crls_first_seen);
            if expires_later || certificates_changed || has_new_crl {
                reload(&owner, &loaded_identity).await?;
            }
            previous_certificates = Some(current_certificates);
            crl_error.map_or(Ok(()), Err)
        };
        // On an error the owner keeps its current identity.
        if let Some(error) = watcher.record(reload_attempt.await) {
            let cluster_dir = cluster.dir.display();
            tracing::warn!(
                "cannot reload all certificate files of {role} from {cluster_dir}: {error}"
            );
        }
    }
}

/// Waits until `duration` has passed on the monotonic clock or on the wall clock. Certificates expire
/// by the latter, which jumps when it is corrected or the machine resumes from a suspension.
async fn sleep_on_both_clocks(duration: Duration) {
    let (deadline, wall_deadline) = (Instant::now() + duration, platform::wall_clock() + duration);
    while Instant::now() < deadline && platform::wall_clock() < wall_deadline {
        sleep_until(deadline.min(Instant::now() + CLOCK_CHECK_INTERVAL)).await;
    }
}

/// Merges the owner's lists, which may come from elsewhere, into `identity`. Also returns
/// whether the result has a list that the owner lacks. `crls_first_seen` records when each list in the
/// directory was first seen.
fn merge_crls(
    identity: Identity,
    active_crls: Crls,
    crls_first_seen: &mut SortedMap<Vec<u8>, Instant>,
) -> (Identity, bool) {
    let now = Instant::now();
    // Put the newest first, because TLS consults only the first list of each CA.
    let mut crls = identity.revoked().to_vec();
    crls.retain(|crl| {
        let first_seen_at = *crls_first_seen.entry(crl.to_vec()).or_insert(now);
        active_crls.contains(crl) || now - first_seen_at >= REVOCATION_DELAY
    });
    let has_new_crl = crls.iter().any(|crl| !active_crls.contains(crl));
    for crl in active_crls {
        if !crls.contains(&crl) {
            crls.push(crl);
        }
    }
    (identity.revoking(crls), has_new_crl)
}

/// Whether a certificate has expired or expires within `duration`.
fn expires_within(certificate_file: &Path, duration: Duration) -> Result<bool, NetError> {
    let chain = identity::read_certificates(certificate_file)?;
    let certificate_info = chain.first().map(Name::of).transpose()?;
    let threshold = platform::wall_clock() + duration;
    Ok(certificate_info.is_some_and(|certificate_info| certificate_info.not_after < threshold))
}

impl ClusterDir {
    /// Loads the identity of `role`, including the revocation lists in `revoked.pem` if that
    /// exists. If `ca.key` is in this directory, first renews a certificate that expires within 30
    /// days. During a [CA rotation](ClusterCa::replace), certificates of the old CA are renewed
    /// only on their last day, because nodes may not trust the new CA yet.
    ///
    /// Nodes and clients started from this directory check it every 15 minutes, and load new
    /// certificates, CAs and revocation lists without a restart. They enforce a new list 30 minutes
    /// later, when every process that uses the directory has its new key. To apply changes to a
    /// node immediately, call `node.reload(&cluster.identity(Role::Node(node.id()))?)`.
    ///
    /// # Errors
    /// If the files cannot be read, or the certificate has expired and cannot be renewed.
    pub fn identity(&self, role: Role) -> Result<Identity, NetError> {
        let identity = self.load_identity_without_crls(role)?;
        let crls = self.read_crls(&identity)?;
        Ok(identity.revoking(crls))
    }

    /// The identity with which a node starts. The node then loads its renewals from this directory.
    ///
    /// # Errors
    /// As [`identity`](Self::identity), and if the certificate is revoked.
    pub(super) fn node_identity(&self, node: NodeId) -> Result<Identity, NetError> {
        let mut identity = self.identity(Role::Node(node))?;
        identity.verify()?;
        identity.renewed_in = Some(Box::new(self.clone()));
        Ok(identity)
    }

    fn load_identity_without_crls(&self, role: Role) -> Result<Identity, NetError> {
        let (certificate_file, key_file) = self.identity_paths(role);
        if self.dir.join("ca.key").exists()
            && expires_within(&certificate_file, RENEWAL_LEAD_TIME)?
            && let Err(error) = self.renew_unless_deferred(&certificate_file, &key_file)
        {
            tracing::warn!("the certificate of {role} expires soon and is not renewed: {error}");
        }
        Identity::load(&certificate_file, &key_file, &self.dir.join("ca.pem"))
    }

    fn read_crls(&self, identity: &Identity) -> Result<Crls, NetError> {
        let file = self.dir.join("revoked.pem");
        match pem_file::entry_exists(&file) {
            true => revocation::read_crls(&file, identity),
            false => Ok(Crls::new()),
        }
    }

    /// Renews a certificate, unless that can wait until all nodes trust the new CA.
    fn renew_unless_deferred(
        &self,
        certificate_file: &Path,
        key_file: &Path,
    ) -> Result<(), NetError> {
        let authority = ClusterCa::load(&self.dir)?;
        let trusted_cas = identity::read_certificates(&self.dir.join("ca.pem"))?;
        let chain = identity::read_certificates(certificate_file)?;
        let has_other_issuer = trusted_cas.len() > 1 && !authority.has_issued(&chain[0]);
        if has_other_issuer && !expires_within(certificate_file, OLD_CA_RENEWAL_LEAD_TIME)? {
            return Ok(());
        }
        authority.renew(certificate_file, key_file, VALIDITY).map(drop)
    }

    /// Renews every certificate in this directory whose key is here, keeping the keys. For a
    /// cluster on several machines, call this every 60 days on the machine with `ca.key`, then copy
    /// `node-N.pem` to node N and `client.pem` to the clients. They load it within an hour.
    ///
    /// # Errors
    /// If `ca.key` is missing, a certificate is revoked, or a file cannot be read or written. The
    /// other certificates are still renewed.
    pub fn renew(&self) -> Result<Vec<Name>, NetError> {
        let authority = ClusterCa::load(&self.dir)?;
        let read_error = |source| NetError::File { what: "read", file: self.dir.clone(), source };
        let entries = fs::read_dir(&self.dir).map_err(read_error)?;
        let mut files = entries
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>()
            .map_err(read_error)?;
        files.retain(|file| {
            let is_certificate = file.extension().is_some_and(|extension| extension == "pem");
            // macOS leaves a `._client.pem` beside `client.pem` on foreign file systems.
            let name = file.file_name().unwrap_or_default().as_encoded_bytes();
            is_certificate
                && !name.starts_with(b".")
                && !file.ends_with("ca.pem")
                && file.with_extension("key").exists()
                && !is_foreign_certificate(file)
        });
        files.sort();
        let renew_results = files.iter().map(|file| {
            let renew_result = authority.renew(file, &file.with_extension("key"), VALIDITY);
            renew_result.inspect_err(|error| {
                tracing::warn!("{} is not renewed: {error}", file.display());
            })
        });
        // Collect twice, so that an error does not stop the remaining renewals.
        let renew_results: Vec<_> = renew_results.collect();
        renew_results.into_iter().collect()
    }

    /// Makes a node load renewed certificates from this directory without a restart.
    /// A node that was started with this directory's [settings](Self::settings) already does, so
    /// only a node with another identity needs this call.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn keep_renewed<A: Runnable>(&self, node: &RunningNode<A>) {
        self.watch_for(node.id(), node.certificate_reload_handles());
    }

    pub(crate) fn keep_host_renewed(&self, host: &Host) {
        self.watch_for(host.id(), host.certificate_reload_handles());
    }

    /// Starts the task that reloads `node`, unless it runs already.
    fn watch_for(
        &self,
        node: NodeId,
        (expiry, owner): (watch::Receiver<SystemTime>, Weak<Endpoint>),
    ) {
        let is_watched = owner.upgrade().is_some_and(|endpoint| {
            endpoint.watched_dir.set(self.dir.clone()).is_err()
                && endpoint.watched_dir.get() == Some(&self.dir)
        });
        if !is_watched {
            let role = Role::Node(node);
            tokio::spawn(watch(self.clone(), role, expiry, owner, Endpoint::crls, RELOAD_NODE));
        }
    }
}

/// Whether a file starts with a CA certificate, such as a saved copy, or with another program's
/// certificate.
fn is_foreign_certificate(file: &Path) -> bool {
    let Ok(certificates) = identity::read_certificates(file) else {
        return false;
    };
    let certificate_info = certificates.first().map(Name::of);
    !certificate_info.is_some_and(|certificate_info| {
        certificate_info.is_ok_and(|certificate_info| certificate_info.role != Role::Authority)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{
        os::unix::fs::symlink,
        sync::{Arc, Mutex},
    };

    /// Uses tokio's paused clock, so hours pass instantly.
    #[tokio::test(start_paused = true)]
    async fn a_running_process_reloads_new_keys_and_later_revocation_lists() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = temp_dir.path().join("cluster");
        let cluster = ClusterDir::open_or_create(&dir, &["127.0.0.1:1".parse().unwrap()]).unwrap();
        let (role, authority) = (Role::Client, ClusterCa::load(&dir).unwrap());
        let (certificate, key) = cluster.identity_paths(role);
        let revoke = |role| {
            let revoked_identity = authority.issue(role).unwrap();
            authority.revoke(&[&revoked_identity.chain()[0]]).unwrap()
        };
        // The program has been given a list from elsewhere.
        let operator_crl = revoke(Role::Operator);
        let initial_identity = cluster.identity(role).unwrap().revoking(vec![operator_crl.clone()]);
        let (_expiry_tx, expiry_rx) = watch::channel(initial_identity.name().not_after);
        let owner = Arc::new(Mutex::new(initial_identity));
        tokio::spawn(watch(
            cluster,
            role,
            expiry_rx,
            Arc::downgrade(&owner),
            |owner| owner.lock().unwrap().revoked().to_vec(),
            |owner, identity| {
                *owner.lock().unwrap() = identity.clone();
                Box::pin(async { Ok(()) })
            },
        ));
        let wait_until = async |condition: &dyn Fn(&Identity) -> bool| {
            for _ in 0..100 {
                tokio::time::sleep(POLL_INTERVAL_BOUNDS.1).await;
                if condition(&owner.lock().unwrap()) {
                    return;
                }
            }
            panic!("{:?}", owner.lock().unwrap());
        };
        wait_until(&|active_identity| active_identity.trust().len() == 1).await;

        // Like `cargo xtask certs DIR --replace client`, in the directory that all processes use.
        let (client_crl, replaced_at) = (revoke(role), Instant::now());
        fs::write(dir.join("revoked.pem"), identity::encode_pem("X509 CRL", &client_crl)).unwrap();
        let new_identity = authority.issue(role).unwrap();
        new_identity.save(&certificate, &key).unwrap();
        wait_until(&|active_identity| active_identity.chain() == new_identity.chain()).await;
        assert_eq!(owner.lock().unwrap().revoked().len(), 1, "not yet");
        wait_until(&|active_identity| active_identity.revoked().len() == 2).await;
        assert_eq!(owner.lock().unwrap().revoked(), [client_crl, operator_crl]);
        // Until then, another process may not have checked the directory.
        assert!(replaced_at.elapsed() >= 2 * POLL_INTERVAL_BOUNDS.1);

        // The disk with the list is not mounted, which must not block a new key.
        fs::remove_file(dir.join("revoked.pem")).unwrap();
        symlink("unmounted/revoked.pem", dir.join("revoked.pem")).unwrap();
        let new_identity = authority.issue(role).unwrap();
        new_identity.save(&certificate, &key).unwrap();
        wait_until(&|active_identity| active_identity.chain() == new_identity.chain()).await;
        assert_eq!(owner.lock().unwrap().revoked().len(), 2);

        let cluster_id = Name::of(authority.certificate()).unwrap().cluster;
        let other_ca = ClusterCa::generate(cluster_id).unwrap();
        let ca_bundle = [authority.certificate(), other_ca.certificate()];
        let ca_bundle: String =
            ca_bundle.map(|der| identity::encode_pem("CERTIFICATE", der)).concat();
        fs::write(dir.join("ca.pem"), ca_bundle).unwrap();
        wait_until(&|active_identity| active_identity.trust().len() == 2).await;

        // This certificate expires sooner than the one in use.
        let now = SystemTime::now();
        let new_identity =
            other_ca.issue_between(role, now - POLL_INTERVAL_BOUNDS.1, now + VALIDITY / 2);
        let new_identity = new_identity.unwrap();
        new_identity.save(&certificate, &key).unwrap();
        wait_until(&|active_identity| active_identity.chain() == new_identity.chain()).await;
    }
}
