//! Turns off Nagle's algorithm for a client library that does not expose its sockets.
//!
//! `zookeeper-client` leaves it on, unlike ZooKeeper's own clients. A request on a shared connection
//! would then wait until the previous one is acknowledged.

use std::{io, net::SocketAddr};

/// Sets `TCP_NODELAY` on this process's connections to `server`, and returns their number.
#[cfg(target_os = "linux")]
pub(crate) fn disable(server: SocketAddr) -> io::Result<usize> {
    use rustix::process::{PidfdFlags, PidfdGetfdFlags, getpid, pidfd_getfd, pidfd_open};
    let process = pidfd_open(getpid(), PidfdFlags::empty())?;
    let mut connection_count = 0;
    for entry in std::fs::read_dir("/proc/self/fd")? {
        let descriptor = entry?.file_name().to_string_lossy().parse().map_err(io::Error::other)?;
        // Unlike `dup`, this copies a descriptor by its number without `unsafe`.
        let socket = match pidfd_getfd(&process, descriptor, PidfdGetfdFlags::empty()) {
            Err(rustix::io::Errno::BADF) => continue,
            copy => std::net::TcpStream::from(copy?),
        };
        if socket.peer_addr().is_ok_and(|peer| peer == server) {
            socket.set_nodelay(true)?;
            connection_count += 1;
        }
    }
    Ok(connection_count)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn disable(_server: SocketAddr) -> io::Result<usize> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn success_means_that_only_the_connections_to_the_server_changed() {
        let servers = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let addresses = servers.each_ref().map(|server| server.local_addr().unwrap());
        let clients = addresses.map(|address| TcpStream::connect(address).unwrap());
        // A container may forbid the system call.
        let result = super::disable(addresses[0]);
        println!("{result:?}");
        assert_eq!(clients.map(|client| client.nodelay().unwrap()), [result.is_ok(), false]);
        assert!(matches!(result, Ok(1) | Err(_)));
    }
}
