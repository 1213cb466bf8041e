"""Which peers count as trusted proxies, and as the node's own host."""

import sys
from ipaddress import IPv4Address

import pytest

from sprawl.edge.access.client_addresses import ClientAddresses
from sprawl.security.connection_limits import ConnectionCaps


@pytest.mark.parametrize(
    ("trusts_gateway", "expected"), [(True, "127.0.0.1"), (False, "192.0.2.1")]
)
def test_only_the_default_gateway_counts_as_local(tmp_path, monkeypatch, trusts_gateway, expected):
    def route(*addresses):
        destination, gateway, mask = (
            f"{int.from_bytes(IPv4Address(text).packed, sys.byteorder):08X}" for text in addresses
        )
        return f"eth0\t{destination}\t{gateway}\t0003\t0\t0\t0\t{mask}\t0\t0\t0"

    routes = [route("0.0.0.0", "192.0.2.1", "0.0.0.0"), route("10.0.0.0", "192.0.2.7", "255.0.0.0")]
    table = tmp_path / "route"
    table.write_text("\n".join(["Iface Destination Gateway", *routes]))
    monkeypatch.setattr("sprawl.edge.access.client_addresses._ROUTE_TABLE", table)
    addresses = ClientAddresses(trusts_gateway=trusts_gateway)
    assert addresses.client_address("192.0.2.1", 0) == expected
    assert addresses.client_address("192.0.2.7", 0) == "192.0.2.7"


def test_trusted_proxies_match_in_either_address_family():
    addresses = ClientAddresses(["10.0.0.0/8", "fe80::/64"])
    assert all(map(addresses.is_trusted_proxy, ["10.1.2.3", "::ffff:10.1.2.3", "fe80::1%eth0"]))
    assert not any(map(addresses.is_trusted_proxy, ["192.0.2.1", "::1", "unknown", ""]))


async def test_connection_limit_moves_from_a_proxy_to_its_client():
    caps = ConnectionCaps(10, 1)
    caps.is_trusted_proxy = "proxy".__eq__
    assert all(caps.admit("proxy") for _ in range(3))
    assert caps.transfer("proxy", "a") and not caps.transfer("proxy", "a")
    assert (caps.count, caps.address_usage()) == (3, (1, "address a"))
    assert caps.transfer("a", "b") and caps.admit("a")


def test_a_trusted_proxy_is_exempt_only_with_http():
    caps = ConnectionCaps(10, 1)
    caps.is_trusted_proxy = "proxy".__eq__
    assert caps.admit("proxy", is_http=False) and not caps.admit("proxy", is_http=False)
    assert caps.admit("proxy")
