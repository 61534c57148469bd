//! Host name resolution, repeated for every connection attempt.

use crate::transport::host_address::HostAddress;
use consensus_core::sorted::SortedMap;
use std::{
    fmt, io,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock},
    time::Duration,
};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

/// Maximum wait for a lookup. A name server that is down must not keep a node from using the
/// addresses it has.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum wait for a lookup if some address is already known.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(100);
/// Maximum wait for a client that knows no address yet. The system resolver retries a lost query
/// after 5 s.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// The future result of a lookup.
pub type LookUp<'a> = Pin<Box<dyn Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'a>>;

/// Resolves host names. The default is the [`SystemResolver`].
pub trait Resolver: Send + Sync + 'static {
    /// Returns all addresses of `name`, with `port`. They are tried in this order.
    fn resolve<'a>(&'a self, name: &'a str, port: u16) -> LookUp<'a>;
}

/// The operating system's resolver: its hosts file, then its name servers.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemResolver;

impl Resolver for SystemResolver {
    fn resolve<'a>(&'a self, name: &'a str, port: u16) -> LookUp<'a> {
        #[cfg(feature = "simulation")]
        if let Some(lookup_result) = crate::simulation::resolve(name, port) {
            return Box::pin(std::future::ready(lookup_result));
        }
        Box::pin(async move { Ok(tokio::net::lookup_host((name, port)).await?.collect()) })
    }
}

/// Caches the latest addresses of each host name.
pub(crate) struct HostNameCache {
    resolver: RwLock<Arc<dyn Resolver>>,
    entries_by_host: Mutex<SortedMap<HostAddress, CacheEntry>>,
}

/// The cache entry of one name.
#[derive(Default)]
struct CacheEntry {
    /// Kept if a later lookup fails: stale addresses are better than none.
    addresses: Vec<SocketAddr>,
    /// Set while a lookup is in flight. The channel closes when it completes.
    in_flight: Option<watch::Receiver<()>>,
    /// The error of the last lookup, if it failed. The failure has been logged.
    last_error: Option<String>,
}

impl CacheEntry {
    /// The lookup in flight, if any. Ignores the closed channel that a panicked resolver leaves
    /// behind.
    fn lookup_in_flight(&self) -> Option<&watch::Receiver<()>> {
        let in_flight = self.in_flight.as_ref();
        in_flight.filter(|in_flight| in_flight.has_changed().is_ok())
    }
}

impl fmt::Debug for HostNameCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.entries_by_host().keys()).finish()
    }
}

impl Default for HostNameCache {
    fn default() -> Self {
        Self { resolver: RwLock::new(Arc::new(SystemResolver)), entries_by_host: Mutex::default() }
    }
}

impl HostNameCache {
    pub(crate) fn set_resolver(&self, resolver: Arc<dyn Resolver>) {
        let slot = &self.resolver;
        *slot.write().unwrap_or_else(PoisonError::into_inner) = resolver;
    }

    fn entries_by_host(&self) -> MutexGuard<'_, SortedMap<HostAddress, CacheEntry>> {
        self.entries_by_host.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The cached socket addresses of `hosts`, in order and without duplicates.
    pub(crate) fn cached_addresses(&self, hosts: &[HostAddress]) -> Vec<SocketAddr> {
        let entries_by_host = self.entries_by_host();
        let mut addresses = Vec::new();
        for host in hosts {
            let resolved_addresses = entries_by_host.get(host).map(|entry| &entry.addresses[..]);
            let resolved_addresses = resolved_addresses.unwrap_or_default();
            for address in host.socket().iter().chain(resolved_addresses) {
                if !addresses.contains(address) {
                    addresses.push(*address);
                }
            }
        }
        addresses
    }

    /// Like `cached_addresses`, but first resolves every name again.
    pub(crate) async fn resolve(self: &Arc<Self>, hosts: &[HostAddress]) -> Vec<SocketAddr> {
        let lookups: Vec<_> = hosts
            .iter()
            .filter(|host| host.name().is_some())
            .map(|host| self.start_lookup(host))
            .collect();
        if !lookups.is_empty() {
            let max_wait = match self.cached_addresses(hosts).is_empty() {
                true => LOOKUP_TIMEOUT,
                false => REFRESH_TIMEOUT,
            };
            let all_lookups_done = async {
                for mut in_flight in lookups {
                    // An error means that the lookup has completed.
                    while in_flight.changed().await.is_ok() {}
                }
            };
            let _ = timeout(max_wait, all_lookups_done).await;
        }
        self.cached_addresses(hosts)
    }

    /// Like `resolve`, for a client, which waits longer for a first address.
    ///
    /// # Errors
    /// A message, if no address is found.
    pub(crate) async fn resolve_for_client(
        self: &Arc<Self>,
        hosts: &[HostAddress],
    ) -> Result<Vec<SocketAddr>, String> {
        let deadline = Instant::now() + FIRST_LOOKUP_TIMEOUT;
        loop {
            let addresses = self.resolve(hosts).await;
            if !addresses.is_empty() {
                return Ok(addresses);
            }
            let (are_lookups_done, reason) = self.describe_unresolved(hosts);
            if are_lookups_done || Instant::now() >= deadline {
                return Err(reason);
            }
        }
    }

    /// Returns whether all lookups of `hosts` have completed, and why there is no address.
    fn describe_unresolved(&self, hosts: &[HostAddress]) -> (bool, String) {
        let entries_by_host = self.entries_by_host();
        let mut are_lookups_done = true;
        let reasons = hosts.iter().filter_map(|host| {
            let (host_name, entry) = (host.name()?, entries_by_host.get(host)?);
            let reason = match (entry.lookup_in_flight(), &entry.last_error) {
                (Some(_), _) => {
                    are_lookups_done = false;
                    "the name server has not answered yet"
                }
                (None, Some(reason)) => reason,
                (None, None) => "the resolver has panicked",
            };
            Some(format!("the host name {host_name} cannot be resolved: {reason}"))
        });
        let reason = reasons.collect::<Vec<_>>().join("; ");
        (are_lookups_done, reason)
    }

    /// Starts a lookup unless one is in flight, because each can block a thread until the system
    /// resolver times out.
    fn start_lookup(self: &Arc<Self>, host: &HostAddress) -> watch::Receiver<()> {
        let mut entries_by_host = self.entries_by_host();
        let entry = entries_by_host.entry(host.clone()).or_default();
        if let Some(in_flight) = entry.lookup_in_flight() {
            return in_flight.clone();
        }
        let (done_tx, in_flight) = watch::channel(());
        entry.in_flight = Some(in_flight.clone());
        drop(entries_by_host);
        let resolver = Arc::clone(&self.resolver.read().unwrap_or_else(PoisonError::into_inner));
        let (cache, host) = (Arc::clone(self), host.clone());
        tokio::spawn(async move {
            let lookup_result = match host.name() {
                Some(name) => resolver.resolve(name, host.port()).await,
                None => Ok(Vec::new()),
            };
            let mut entries_by_host = cache.entries_by_host();
            let entry = entries_by_host.entry(host.clone()).or_default();
            entry.in_flight = None;
            let last_error = match lookup_result {
                Ok(addresses) if !addresses.is_empty() => {
                    entry.addresses = addresses;
                    None
                }
                Ok(_) => Some("it has no address".to_owned()),
                Err(error) => Some(error.to_string()),
            };
            if let Some(reason) = last_error.as_ref().filter(|_| entry.last_error.is_none()) {
                tracing::warn!(%host, "the host name cannot be resolved: {reason}");
            }
            entry.last_error = last_error;
            drop(entries_by_host);
            drop(done_tx);
        });
        in_flight
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the addresses set by the test, or fails.
    #[derive(Clone, Default)]
    struct FixedResolver(Arc<Mutex<Option<Vec<SocketAddr>>>>);

    impl Resolver for FixedResolver {
        fn resolve<'a>(&'a self, _: &'a str, _: u16) -> LookUp<'a> {
            let addresses = self.0.lock().unwrap().clone();
            Box::pin(async move { addresses.ok_or_else(|| io::Error::other("no such host")) })
        }
    }

    fn loopback_address(port: u16) -> SocketAddr {
        ([127, 0, 0, 1], port).into()
    }

    #[tokio::test]
    async fn a_name_is_resolved_again_and_keeps_its_addresses_when_that_fails() {
        let (cache, resolver) = (Arc::<HostNameCache>::default(), FixedResolver::default());
        cache.set_resolver(Arc::new(resolver.clone()));
        let hosts = ["a:7".parse().unwrap(), loopback_address(9).try_into().unwrap()];
        assert_eq!(cache.resolve(&hosts).await, [loopback_address(9)]);
        *resolver.0.lock().unwrap() = Some(vec![loopback_address(1), loopback_address(2)]);
        assert_eq!(
            cache.resolve(&hosts).await,
            [loopback_address(1), loopback_address(2), loopback_address(9)]
        );
        *resolver.0.lock().unwrap() = Some(vec![loopback_address(3)]);
        assert_eq!(cache.resolve(&hosts).await, [loopback_address(3), loopback_address(9)]);
        *resolver.0.lock().unwrap() = None;
        assert_eq!(cache.resolve(&hosts).await, [loopback_address(3), loopback_address(9)]);
    }

    /// Panics on the first lookup.
    #[derive(Default)]
    struct PanickingResolver(std::sync::atomic::AtomicBool);

    impl Resolver for PanickingResolver {
        fn resolve<'a>(&'a self, _: &'a str, _: u16) -> LookUp<'a> {
            let was_queried = self.0.swap(true, std::sync::atomic::Ordering::SeqCst);
            assert!(was_queried, "a fault of the program's resolver");
            Box::pin(async { Ok(vec![loopback_address(1)]) })
        }
    }

    #[tokio::test]
    async fn a_name_is_looked_up_again_after_its_resolver_has_panicked() {
        let cache = Arc::<HostNameCache>::default();
        cache.set_resolver(Arc::new(PanickingResolver::default()));
        let hosts = ["a:7".parse().unwrap()];
        let last_error = cache.resolve_for_client(&hosts).await.unwrap_err();
        assert!(last_error.contains("panicked"), "{last_error}");
        assert_eq!(cache.resolve_for_client(&hosts).await, Ok(vec![loopback_address(1)]));
    }

    #[tokio::test]
    async fn the_systems_hosts_file_is_read() {
        let cache = Arc::<HostNameCache>::default();
        let addresses = cache.resolve(&["localhost:7".parse().unwrap()]).await;
        assert!(
            !addresses.is_empty() && addresses.iter().all(|address| address.ip().is_loopback())
        );
    }
}
