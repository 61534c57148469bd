//! Selects the server to connect to when the configuration lists several hosts.

use super::{PostgresError, Settings, primary::Instance, session::Session};
use std::{
    time::{Duration, Instant},
    vec::Vec,
};
use tokio::{task::JoinSet, time::timeout};
use tokio_postgres::{
    Config, Socket,
    config::{Host, TargetSessionAttrs},
    tls::{MakeTlsConnect, TlsConnect},
};

/// The longest that an unresponsive server may delay the use of another, whatever the statement
/// timeout.
const PRIMARY_WAIT_MAX: Duration = Duration::from_secs(30);

/// How long to wait for a primary while only ineligible servers respond. Work waits for a
/// connection for `statement_timeout`, so this leaves it time to receive the error, or to reach a
/// server that was promoted in the meantime.
fn primary_timeout(settings: &Settings) -> Duration {
    (settings.statement_timeout / 2).min(PRIMARY_WAIT_MAX)
}

/// Connects to the current primary. If it does not respond, or there is none yet, connects to the
/// best server that responds.
pub(super) async fn connect_to_primary<T>(
    settings: &Settings,
    tls: T,
    primary: &Instance,
) -> Result<Session, PostgresError>
where
    T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + 'static,
    <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
{
    let (database, total_timeout) = (&settings.database, settings.limits().work_timeout);
    let mut hosts = split_by_host(database);
    let mut host_timeout = total_timeout;
    if hosts.len() < 2 {
        hosts = [database.clone()].into();
    } else {
        // Waiting work must get a connection in time even if all other hosts are down.
        let host_count = u32::try_from(hosts.len()).unwrap_or(u32::MAX);
        host_timeout = primary_timeout(settings) / host_count.saturating_mul(2);
        for host in &mut hosts {
            // A host may have two addresses.
            let configured_timeout = database.get_connect_timeout().copied();
            host.connect_timeout(
                configured_timeout.map_or(host_timeout, |limit| limit.min(host_timeout)),
            );
        }
    }
    let connect_future =
        timeout(total_timeout, connect_to_best_host(hosts, host_timeout, settings, tls, primary));
    connect_future.await.map_err(|_| PostgresError::Silent)?
}

/// Tries the hosts in a staggered order: each starts once the previous one has responded or used up
/// its `host_timeout`. A failed machine does not even refuse the connection, and a suspended server
/// accepts it but never responds. A response from an ineligible server does not end the search,
/// because the primary may only be slow.
async fn connect_to_best_host<T>(
    hosts: Vec<Config>,
    host_timeout: Duration,
    settings: &Settings,
    tls: T,
    primary: &Instance,
) -> Result<Session, PostgresError>
where
    T: MakeTlsConnect<Socket, Stream: Send, TlsConnect: Send> + Clone + Send + 'static,
    <T::TlsConnect as TlsConnect<Socket>>::Future: Send,
{
    let (mut connect_tasks, mut last_error) = (JoinSet::new(), PostgresError::Silent);
    let (mut best_session, last_index) = (None::<Session>, hosts.len() - 1);
    let (search_timeout, search_started_at) = (primary_timeout(settings), Instant::now());
    let is_eligible = |best_session: &Session| best_session.is_eligible(primary);
    for (position, host) in hosts.into_iter().enumerate() {
        let (settings, tls, attempt_started_at) = (settings.clone(), tls.clone(), Instant::now());
        connect_tasks.spawn(async move { (position, connect_to_host(host, &settings, tls).await) });
        loop {
            let wait_timeout = match best_session.as_ref().map(is_eligible) {
                // The caller applies the timeout.
                None if position == last_index => Duration::MAX,
                Some(false) if position == last_index => {
                    search_timeout.saturating_sub(search_started_at.elapsed())
                }
                _ => host_timeout.saturating_sub(attempt_started_at.elapsed()),
            };
            let Ok(Some(join_result)) = timeout(wait_timeout, connect_tasks.join_next()).await
            else {
                break;
            };
            // The client library does not panic, and its task is not aborted.
            let Ok((host_index, connect_result)) = join_result else {
                continue;
            };
            match connect_result {
                Ok(session) if !session.is_in_recovery && session.instance == *primary => {
                    return Ok(session);
                }
                Ok(session) => {
                    let is_better = |best_session: &Session| session.is_better_than(best_session);
                    if best_session.as_ref().is_none_or(is_better) {
                        best_session = Some(session);
                    }
                }
                Err(error) => last_error = error,
            }
            if host_index == position
                && (position < last_index || best_session.as_ref().is_some_and(is_eligible))
            {
                break;
            }
        }
    }
    best_session.ok_or(last_error)
}

/// Connects to one host. Its name may resolve to several servers, of which the client library picks
/// the first writable one. If none is writable, accepts any: the primary may be read-only by
/// default, and outcomes can still be applied there.
async fn connect_to_host<T>(
    mut host: Config,
    settings: &Settings,
    tls: T,
) -> Result<Session, PostgresError>
where
    T: MakeTlsConnect<Socket, Stream: Send> + Clone,
    T::Stream: 'static,
{
    host.target_session_attrs(TargetSessionAttrs::ReadWrite);
    let client_and_connection = match host.connect(tls.clone()).await {
        Ok(client_and_connection) => client_and_connection,
        Err(_) => {
            host.target_session_attrs(TargetSessionAttrs::Any);
            host.connect(tls).await?
        }
    };
    Session::open(client_and_connection, settings).await
}

/// Splits the configuration into one per host. Returns an empty list if it is invalid, so that the
/// client library reports the error.
fn split_by_host(database: &Config) -> Vec<Config> {
    let (host_names, addresses) = (database.get_hosts(), database.get_hostaddrs());
    let ports = database.get_ports();
    let host_count = host_names.len().max(addresses.len());
    let is_valid =
        [host_names.len(), addresses.len()].iter().all(|length| [0, host_count].contains(length))
            && (ports.len() < 2 || ports.len() == host_count);
    let hosts = (0..host_count).filter(|_| is_valid).map(|position| {
        let mut host = without_host(database);
        match host_names.get(position) {
            Some(Host::Tcp(name)) => drop(host.host(name)),
            Some(Host::Unix(path)) => drop(host.host_path(path)),
            None => {}
        }
        if let Some(address) = addresses.get(position) {
            host.hostaddr(*address);
        }
        if let Some(port) = ports.get(position).or(ports.first()) {
            host.port(*port);
        }
        host
    });
    hosts.collect()
}

/// Copies all settings except hosts and ports, because the client library cannot remove a host.
pub(super) fn without_host(database: &Config) -> Config {
    let mut config = Config::new();
    if let Some(user) = database.get_user() {
        config.user(user);
    }
    if let Some(password) = database.get_password() {
        config.password(password);
    }
    if let Some(name) = database.get_dbname() {
        config.dbname(name);
    }
    if let Some(options) = database.get_options() {
        config.options(options);
    }
    if let Some(name) = database.get_application_name() {
        config.application_name(name);
    }
    if let Some(timeout) = database.get_connect_timeout() {
        config.connect_timeout(*timeout);
    }
    if let Some(timeout) = database.get_tcp_user_timeout() {
        config.tcp_user_timeout(*timeout);
    }
    if let Some(interval) = database.get_keepalives_interval() {
        config.keepalives_interval(interval);
    }
    if let Some(retries) = database.get_keepalives_retries() {
        config.keepalives_retries(retries);
    }
    config
        .keepalives(database.get_keepalives())
        .keepalives_idle(database.get_keepalives_idle())
        .ssl_mode(database.get_ssl_mode())
        .ssl_negotiation(database.get_ssl_negotiation())
        .channel_binding(database.get_channel_binding())
        .load_balance_hosts(database.get_load_balance_hosts())
        .target_session_attrs(database.get_target_session_attrs());
    config
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::format;

    fn parse_config(address: &str) -> Config {
        address.parse().expect("it is an address")
    }

    #[test]
    fn each_host_keeps_all_connection_parameters() {
        let common_parameters = "user=u password=p dbname=d options=o application_name=a sslmode=require \
                   sslnegotiation=direct connect_timeout=3 tcp_user_timeout=4 keepalives=0 keepalives_idle=5 \
                   keepalives_interval=6 keepalives_retries=7 target_session_attrs=read-write \
                   channel_binding=require load_balance_hosts=random";
        let split_hosts =
            |hosts: &str| split_by_host(&parse_config(&format!("{hosts} {common_parameters}")));
        for (hosts, first_host, second_host) in [
            ("host=a,/b port=1,2", "host=a port=1", "host=/b port=2"),
            ("host=a,b port=1", "host=a port=1", "host=b port=1"),
            (
                "host=a,b hostaddr=10.0.0.1,10.0.0.2",
                "host=a hostaddr=10.0.0.1",
                "host=b hostaddr=10.0.0.2",
            ),
        ] {
            let expected = [first_host, second_host]
                .map(|host| parse_config(&format!("{host} {common_parameters}")));
            assert_eq!(split_hosts(hosts), expected);
        }
        assert_eq!(split_hosts("host=a,b,c port=1,2"), []);
        assert_eq!(split_hosts("host=a,b hostaddr=10.0.0.1"), []);
    }
}
