//! The machines of `--hosts`: a list separated by commas, or a file with a machine or a list per line.
//!
//! ```text
//! # listen address           ssh destination       data directory          installed program
//! 10.0.0.1
//! db2.example.org            ssh=me@db2            folder=/data/xtask      program=/usr/local/bin/xtask
//! ubuntu@db3.example.org
//! clients=ubuntu@load1.example.org
//! ```

use crate::exit_status::refusal;
use anyhow::Context as _;
use consensus_core::text;
use std::{
    fs, io,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    path::Path,
};

/// A directory that is on disk and survives a reboot.
const DEFAULT_DIRECTORY: &str = "/var/tmp";

/// Precedes a machine that runs only clients.
const CLIENTS_PREFIX: &str = "clients=";

/// One machine.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Spec {
    /// The address or host name as it was given.
    name: String,
    /// The address at which it is reached.
    pub(crate) address: IpAddr,
    /// The destination for ssh; the address when not given.
    pub(crate) ssh_destination: String,
    /// Path of this program there; it is copied when not given.
    pub(crate) program: Option<String>,
    /// The directory in which nodes keep their data.
    pub(crate) directory: String,
    /// Whether it runs nodes. Otherwise it runs only clients.
    pub(crate) has_nodes: bool,
}

/// Reads the file, or the list when there is no such file.
///
/// # Errors
/// A refusal that names the file, the line and the cause.
pub(crate) fn read(path: &Path) -> anyhow::Result<Vec<Spec>> {
    let list = path.to_str().filter(|list| list.contains(','));
    if let Some(list) = list.filter(|_| !path.exists()) {
        let hosts = parse_list(list, resolve);
        return hosts.map_err(|error| refusal(format!("--hosts {list}: {error}")));
    }
    let bytes = fs::read(path)
        .with_context(|| {
            let file = path.display();
            format!("cannot read {file} (a list of machines has commas, as in db1,db2)")
        })
        .map_err(crate::exit_status::refused)?;
    text::read(&bytes)
        .map_err(|error| error.to_string())
        .and_then(|text| parse(&text, resolve))
        .map_err(|error| refusal(format!("{}: {error}", path.display())))
}

/// Every address of a host name, as this machine sees it.
fn resolve(name: &str) -> io::Result<Vec<IpAddr>> {
    let addresses = (name, 0).to_socket_addrs()?;
    Ok(addresses.map(|address| address.ip()).collect())
}

/// A function that resolves names.
type Resolver = fn(&str) -> io::Result<Vec<IpAddr>>;

fn parse(text: &str, resolve: Resolver) -> Result<Vec<Spec>, String> {
    let mut hosts = Vec::new();
    for (line_index, line) in text.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default();
        let line_hosts = parse_line(line, resolve);
        hosts.extend(line_hosts.map_err(|error| format!("line {}: {error}", line_index + 1))?);
    }
    check_reachability(hosts)
}

fn parse_list(list: &str, resolve: Resolver) -> Result<Vec<Spec>, String> {
    check_reachability(parse_line(list, resolve)?)
}

/// One machine with its settings, or several that are separated by commas.
fn parse_line(line: &str, resolve: Resolver) -> Result<Vec<Spec>, String> {
    let compact_line = line.split('=').map(str::trim).collect::<Vec<_>>().join("=");
    let items = compact_line.split(',').map(str::trim);
    let items: Vec<_> = items.filter(|item| !item.is_empty()).collect();
    let mut hosts = Vec::new();
    for item in &items {
        let mut words = item.split_whitespace();
        if items.len() > 1 && item.contains(char::is_whitespace) {
            return Err(format!(
                "`{item}`: commas separate machines; give one with settings its own line in a file, without commas"
            ));
        }
        hosts.push(parse_host(words.next().unwrap_or_default(), words, resolve)?);
    }
    // `Clients = a, b` looks like two machines for clients, but in a list `b` would run nodes.
    let is_assignment =
        compact_line != line.trim() && hosts.first().is_some_and(|spec| !spec.has_nodes);
    match hosts.iter().find(|spec| is_assignment && spec.has_nodes) {
        Some(Spec { name, .. }) => Err(format!(
            "write {CLIENTS_PREFIX}{name} if `{name}` runs only clients, or else give it its own line"
        )),
        None => Ok(hosts),
    }
}

/// Checks that each of these machines can reach the others.
fn check_reachability(hosts: Vec<Spec>) -> Result<Vec<Spec>, String> {
    if hosts.is_empty() {
        return Err("it names no host".to_owned());
    }
    if !hosts.iter().any(|spec| spec.has_nodes) {
        return Err(format!("it names no host for nodes; add one without {CLIENTS_PREFIX}"));
    }
    // Many machines resolve their own name to a loopback address.
    let (loopback_hosts, other_hosts): (Vec<_>, Vec<_>) =
        hosts.iter().partition(|spec| spec.address.is_loopback());
    if let (Some(loopback_host), Some(other_host)) = (loopback_hosts.first(), other_hosts.first()) {
        return Err(format!(
            "`{}` is {} here, where {} cannot reach it: write its address in the network, and ssh={} if that is \
             its name",
            loopback_host.name,
            loopback_host.address,
            other_host.name,
            loopback_host.ssh_destination
        ));
    }
    Ok(hosts)
}

fn parse_host<'a>(
    first_word: &str,
    words: impl Iterator<Item = &'a str>,
    resolve: Resolver,
) -> Result<Spec, String> {
    let (destination, has_nodes) = match first_word.split_at_checked(CLIENTS_PREFIX.len()) {
        Some((prefix, rest)) if prefix.eq_ignore_ascii_case(CLIENTS_PREFIX) => (rest, false),
        _ => (first_word, true),
    };
    let name = match destination.split_once('@') {
        Some((user, _))
            if user.is_empty() || user.starts_with('-') || !user.chars().all(is_shell_safe) =>
        {
            return Err(format!("`{destination}` is not an ssh destination, such as ubuntu@db1"));
        }
        Some((_, name)) => name,
        None => destination,
    };
    let mut spec = Spec {
        name: name.to_owned(),
        address: parse_listen_address(name, resolve)?,
        ssh_destination: destination.to_owned(),
        program: None,
        directory: DEFAULT_DIRECTORY.to_owned(),
        has_nodes,
    };
    let mut seen_keys = Vec::new();
    for word in words {
        let (key, value) = word.split_once('=').unwrap_or((word, ""));
        let value = value.trim_matches('"');
        if seen_keys.contains(&key) {
            return Err(format!("`{word}`: {key}= is given twice"));
        }
        seen_keys.push(key);
        if !value.chars().all(is_shell_safe) || value.is_empty() {
            return Err(format!("`{word}`: a value may contain only letters, digits and ._/@:+-"));
        }
        match key {
            "ssh" if value.starts_with('-') => {
                return Err(format!("`{word}` is not an ssh destination"));
            }
            "ssh" => spec.ssh_destination = value.to_owned(),
            "program" => spec.program = Some(value.to_owned()),
            "folder" => spec.directory = value.to_owned(),
            _ => return Err(format!("`{word}` is not one of ssh=, program=, folder=")),
        }
    }
    Ok(spec)
}

/// Reads the address or host name at the beginning of a line.
fn parse_listen_address(text: &str, resolve: Resolver) -> Result<IpAddr, String> {
    let address = match text.parse() {
        Ok(address) => address,
        Err(_) => resolve_host_name(text, resolve)?,
    };
    if address.is_unspecified() || address.is_multicast() {
        return Err(format!(
            "`{text}` is not the address of a single machine: write the machine's own address"
        ));
    }
    Ok(address)
}

fn resolve_host_name(text: &str, resolve: Resolver) -> Result<IpAddr, String> {
    // Recognize common mistakes.
    if let Ok(socket_address) = text.parse::<SocketAddr>() {
        let ip = socket_address.ip();
        return Err(format!("`{text}`: every node chooses its port: write {ip}"));
    }
    let is_valid_label = |part: &str| {
        let mut letters = part.chars();
        !part.is_empty()
            && !part.starts_with('-')
            && letters
                .all(|character| character.is_ascii_alphanumeric() || "-_".contains(character))
    };
    let name = text.strip_suffix('.').unwrap_or(text);
    // A mistyped address is not a host name.
    let is_number = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    if !name.split('.').all(is_valid_label) || name.rsplit('.').next().is_some_and(is_number) {
        return Err(format!(
            "`{text}` is neither an IP address nor a host name, such as 10.0.0.1 or db1.example.org"
        ));
    }
    let addresses = resolve(name).map_err(|error| {
        format!(
            "no address is known for `{text}` ({error}): write the machine's IP address, and ssh={text} if that is \
             its name for ssh"
        )
    })?;
    // Prefer IPv4, as for a node's listen address.
    let preferred_address = addresses.into_iter().min_by_key(IpAddr::is_ipv6);
    preferred_address.ok_or_else(|| format!("`{text}` has no address"))
}

/// Characters that a shell does not interpret.
fn is_shell_safe(character: char) -> bool {
    character.is_ascii_alphanumeric() || "._/@:+-".contains(character)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{Ipv4Addr, Ipv6Addr};

    /// Resolves some names.
    fn fake_resolver(name: &str) -> io::Result<Vec<IpAddr>> {
        match name {
            "db1" => Ok(vec![
                Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, 1).into(),
                Ipv4Addr::new(10, 0, 0, 1).into(),
            ]),
            "db2.example.org" => Ok(vec![Ipv4Addr::new(10, 0, 0, 2).into()]),
            "here" => Ok(vec![Ipv4Addr::new(127, 0, 1, 1).into()]),
            _ => Err(io::Error::other("not known")),
        }
    }

    #[test]
    fn line_is_an_address_with_optional_overrides() {
        let text = "# mine\n10.0.0.1\n\n10.0.0.2 ssh=me@db2 folder=/data # fast\n";
        let hosts = parse(text, fake_resolver).expect("it is good");
        assert_eq!(
            (hosts[0].ssh_destination.as_str(), hosts[0].directory.as_str()),
            ("10.0.0.1", DEFAULT_DIRECTORY)
        );
        assert_eq!(
            (hosts[1].ssh_destination.as_str(), hosts[1].directory.as_str()),
            ("me@db2", "/data")
        );
        assert_eq!(hosts[1].program, None);
    }

    #[test]
    fn host_names_are_resolved_but_passed_to_ssh_unchanged() {
        for hosts in [
            parse("db1\ndb2.example.org", fake_resolver),
            parse_list("db1, db2.example.org,", fake_resolver),
        ] {
            let hosts = hosts.expect("both are known");
            let parsed_hosts = hosts.iter().map(|spec| (spec.address, &spec.ssh_destination[..]));
            let db = |last_octet| IpAddr::from([10, 0, 0, last_octet]);
            assert!(parsed_hosts.eq([(db(1), "db1"), (db(2), "db2.example.org")]));
        }
    }

    #[test]
    fn a_host_may_have_a_user_and_may_run_only_clients() {
        let hosts =
            parse_list("ubuntu@db1,clients=me@10.0.0.9", fake_resolver).expect("it is good");
        let hosts =
            hosts.iter().map(|spec| (spec.address, &spec.ssh_destination[..], spec.has_nodes));
        let address = |last_octet| IpAddr::from([10, 0, 0, last_octet]);
        assert!(hosts.eq([(address(1), "ubuntu@db1", true), (address(9), "me@10.0.0.9", false)]));
    }

    #[test]
    fn error_names_its_line() {
        for (text, expected) in [
            ("", "it names no host"),
            ("10.0.0.1\ndb9", "line 2: no address is known for `db9`"),
            ("10.0.0.1\nhere", "`here` is 127.0.1.1 here, where 10.0.0.1"),
            ("10.0.0.256", "neither an IP address nor a host name"),
            ("10.0.0.1,10.0.0.2 folder=/a", "commas separate machines"),
            ("10.0.0.1 folder=/a,b", "commas separate machines"),
            ("db1\nClients = 10.0.0.8, 10.0.0.9", "line 2: write clients=10.0.0.9 if"),
            ("0.0.0.0", "not the address of a single machine"),
            ("10.0.0.1:7001", "write 10.0.0.1"),
            ("-oUser=x@db1", "is not an ssh destination"),
            ("clients=db1", "no host for nodes"),
            ("::1 port=7", "line 1: `port=7` is not one of"),
            ("::1 folder=/a;reboot", "letters, digits"),
            ("::1 ssh=-oProxyCommand=x", "letters, digits"),
            ("::1 ssh=-l", "is not an ssh destination"),
            ("::1 folder=", "letters, digits"),
            ("::1 folder=/a ssh=b folder=/c", "`folder=/c`: folder= is given twice"),
        ] {
            let reason = parse(text, fake_resolver).expect_err(text);
            assert!(reason.contains(expected), "{text}: {reason}");
        }
    }

    #[test]
    fn a_file_may_have_lists_and_spaces_around_an_equals_sign() {
        let expected = parse_list("db1,10.0.0.2,clients=me@10.0.0.9", fake_resolver);
        assert!(expected.is_ok());
        for text in
            ["db1,10.0.0.2,clients=me@10.0.0.9\n", "db1, 10.0.0.2,\nClients = me@10.0.0.9 # load"]
        {
            assert_eq!(parse(text, fake_resolver), expected, "{text}");
        }
    }
}
