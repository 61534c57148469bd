//! The address on which a machine's nodes listen. Clouds translate a public address, which is then on
//! none of the machine's interfaces.

use super::shell::Shell;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The machine's own address for packets that others send to `public_address`.
pub(super) async fn listen_address(shell: &Shell, public_address: IpAddr) -> IpAddr {
    // These programs are not on every user's path.
    let query = async |script: &str| {
        let script = format!("(PATH=$PATH:/sbin:/usr/sbin; {script}) 2>/dev/null");
        shell.run_script(&script).await.unwrap_or_default()
    };
    let interfaces = query("ip -o address || ifconfig -a").await;
    if public_address.is_loopback() || lists(&interfaces, public_address) {
        return public_address;
    }
    let route = query(&format!("ip route get {public_address}")).await;
    source_of(&route).unwrap_or(match public_address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    })
}

/// Whether the output of `ip address` or `ifconfig` has this address.
fn lists(interfaces: &str, address: IpAddr) -> bool {
    interfaces.split([' ', '\t', '\n', '/', '%']).any(|word| word.parse() == Ok(address))
}

/// The source address in the output of `ip route get`.
fn source_of(route: &str) -> Option<IpAddr> {
    route.split_whitespace().skip_while(|word| *word != "src").nth(1)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::{
        super::{OpenShells, ssh::tests::fake_ssh},
        *,
    };

    #[tokio::test]
    async fn a_translated_address_is_replaced_by_the_machines_own() {
        let shells = OpenShells::default();
        let shell = Shell::open(&fake_ssh("exec sh -c \"$2\""), &shells).await;
        let shell = shell.expect("there is a shell");
        shell.enqueue_script(
            "ip() { case $1 in route) echo $3 via 10.0.0.1 dev eth0 src 10.0.0.12 uid 0;; \
             *) echo 2: eth0 inet 10.0.0.12/24; echo 3: eth1 inet 192.0.2.70/24;; esac; }",
        );
        let listen =
            async |public: [u8; 4]| listen_address(&shell, public.into()).await.to_string();
        assert_eq!(listen([192, 0, 2, 70]).await, "192.0.2.70");
        assert_eq!(listen([192, 0, 2, 7]).await, "10.0.0.12");
        shell.enqueue_script("ip() { false; }; ifconfig() { false; }");
        assert_eq!(listen([192, 0, 2, 7]).await, "0.0.0.0");
    }
}
