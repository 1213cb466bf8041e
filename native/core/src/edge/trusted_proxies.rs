//! Finds the client of a request that a trusted reverse proxy has relayed.
//!
//! Each proxy appends the address of its peer to `X-Forwarded-For`. The client is the last entry
//! that is not a trusted proxy itself. The entries before it are the client's own claims.

use crate::http::Head;
use std::net::{IpAddr, SocketAddr};

/// The networks of the proxies whose `X-Forwarded-For` entries are believed.
#[derive(Debug, Default)]
pub struct TrustedProxies {
    /// The address of each network as IPv6, and its number of host bits.
    networks: Vec<(u128, u32)>,
}

impl TrustedProxies {
    /// Creates the list from network addresses and their prefix lengths.
    #[must_use]
    pub fn new(networks: impl IntoIterator<Item = (IpAddr, u32)>) -> Self {
        let with_host_bits = |(address, prefix_bits): (IpAddr, u32)| {
            let address_bits: u32 = if address.is_ipv4() { 32 } else { 128 };
            (to_bits(address), address_bits.saturating_sub(prefix_bits))
        };
        Self { networks: networks.into_iter().map(with_host_bits).collect() }
    }

    fn contains(&self, address: IpAddr) -> bool {
        let bits = to_bits(address);
        self.networks
            .iter()
            .any(|(network, host_bits)| (bits ^ network).checked_shr(*host_bits).unwrap_or(0) == 0)
    }

    /// Returns the client of a request from `proxy`, or the last proxy if the header names none.
    pub(crate) fn find_client(&self, proxy: IpAddr, head: &Head<'_>) -> IpAddr {
        let lines = head.headers().filter(|(name, _)| name.eq_ignore_ascii_case("x-forwarded-for"));
        let values: Vec<&[u8]> = lines.map(|(_, value)| value).collect();
        let mut client = proxy;
        for entry in values.iter().rev().flat_map(|value| value.rsplit(|byte| *byte == b',')) {
            // The loopback address of a remote proxy's host must not pass for that of this host.
            match parse_entry(entry).filter(|address| !address.is_loopback() || client.is_loopback()) {
                Some(address) if self.contains(address) => client = address,
                Some(address) => return address,
                None => break,
            }
        }
        client
    }
}

/// A connection from a trusted proxy.
pub(crate) struct ProxyPeer {
    pub proxy: IpAddr,
    /// The client of the latest request.
    pub client: IpAddr,
}

fn to_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => address.to_ipv6_mapped().to_bits(),
        IpAddr::V6(address) => address.to_bits(),
    }
}

/// Parses an IP address, to which some load balancers add the port.
fn parse_entry(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry.trim_ascii()).ok()?;
    let address = text.parse().or_else(|_| text.parse().map(|socket: SocketAddr| socket.ip()));
    address.ok().map(|address: IpAddr| address.to_canonical())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_client_is_the_last_untrusted_entry() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let proxies = TrustedProxies::new([(ip("10.0.0.0"), 8), (ip("fd00::"), 64), (ip("127.0.0.1"), 32)]);
        for (proxy, values, client) in [
            ("10.0.0.1", &[][..], "10.0.0.1"),
            ("10.0.0.1", &["192.0.2.1"], "192.0.2.1"),
            ("10.0.0.1", &["192.0.2.9, 192.0.2.1,10.1.2.3 , fd00::5"], "192.0.2.1"),
            ("10.0.0.1", &["192.0.2.9", "192.0.2.1", "10.0.0.2"], "192.0.2.1"),
            ("10.0.0.1", &["10.0.0.3, 10.0.0.2"], "10.0.0.3"),
            ("10.0.0.1", &["192.0.2.1:4711"], "192.0.2.1"),
            ("10.0.0.1", &["[2001:db8::1]:4711"], "2001:db8::1"),
            ("10.0.0.1", &["::ffff:192.0.2.1"], "192.0.2.1"),
            ("10.0.0.1", &["192.0.2.9, unknown, 10.0.0.2"], "10.0.0.2"),
            ("10.0.0.1", &[""], "10.0.0.1"),
            ("10.0.0.1", &["127.0.0.1"], "10.0.0.1"),
            ("10.0.0.1", &["::ffff:127.0.0.1"], "10.0.0.1"),
            ("127.0.0.1", &["127.0.0.2"], "127.0.0.2"),
        ] {
            let lines = values.iter().map(|value| ["X-Forwarded-for: ", value, "\r\n"].concat());
            let request = format!("GET / HTTP/1.1\r\nHost: a\r\n{}\r\n", lines.collect::<String>());
            let head = crate::http::head::parse(request.as_bytes()).unwrap().unwrap();
            assert_eq!(proxies.find_client(ip(proxy), &head), ip(client), "{values:?}");
        }
    }

    #[test]
    fn a_prefix_of_zero_bits_covers_its_address_family() {
        let (v4, v6) = ("192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap());
        let all_v4 = TrustedProxies::new([("0.0.0.0".parse().unwrap(), 0)]);
        assert!(all_v4.contains(v4) && !all_v4.contains(v6));
        assert!(TrustedProxies::new([("::".parse().unwrap(), 0)]).contains(v6));
    }
}
