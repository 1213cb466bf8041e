"""Push targets are limited to a subset of the addresses that ``ipaddress`` considers global."""

from ipaddress import IPv4Address, IPv6Address, IPv6Network, ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.delivery.push.target import AddressGuard, read_target
from sprawl.errors import InvalidRequest


def _is_refused(url: str, *addresses: str, allowed: tuple[str, ...] = ()) -> bool:
    try:
        AddressGuard(allowed).check(read_target(url), addresses)
    except InvalidRequest as error:
        return error.location == "/push/url"
    return False


@pytest.mark.parametrize(
    "address",
    [
        *("127.0.0.1", "0.0.0.0", "10.1.2.3", "172.31.0.1", "192.168.1.1", "100.64.0.1"),
        *("169.254.169.254", "168.63.129.16", "100.100.100.200", "192.0.0.192", "224.0.0.1"),
        *("255.255.255.255", "::", "::1", "fe80::1", "fd00:ec2::254", "ff02::1", "fe80::1%1"),
        *("::ffff:127.0.0.1", "::ffff:a9fe:a9fe", "64:ff9b::10.0.0.1", "2002:7f00:1::", "::7f00:1"),
    ],
)
def test_one_non_public_address_rejects_the_host(address: str) -> None:
    assert _is_refused("https://example.com/", address)
    assert _is_refused("https://example.com/", "93.184.215.14", address)
    assert _is_refused("https://example.com/", address, "93.184.215.14")
    assert not _is_refused("https://example.com/", address, allowed=("example.com",))


@given(st.one_of(st.ip_addresses(v=4), st.ip_addresses(v=6)))
def test_non_global_addresses_are_rejected(
    address: IPv4Address | IPv6Address,
) -> None:
    is_public = address.is_global and not address.is_multicast and not address.is_reserved
    # This NAT64 prefix embeds IPv4 addresses.
    if not is_public and address not in IPv6Network("64:ff9b::/96"):
        assert _is_refused("https://example.com/", str(address))


def test_public_hosts_require_https_and_standard_ports() -> None:
    for address in ("93.184.215.14", "2606:2800:21f:cb07:6820:80da:af6b:8b2c", "64:ff9b::808:808"):
        assert not _is_refused("https://example.com/hook", address)
        assert not _is_refused("https://example.com:8443/hook", address)
        assert _is_refused("http://example.com/hook", address)
        assert _is_refused("https://example.com:6379/hook", address)


def test_allowlist_permits_private_addresses_and_http() -> None:
    allowed = ("10.1.0.0/16", "127.0.0.1", "Hooks.internal")
    assert not _is_refused("http://any.name:8080/", "10.1.255.1", "127.0.0.1", allowed=allowed)
    assert not _is_refused("http://hooks.INTERNAL/", "192.168.0.1", allowed=allowed)
    assert _is_refused("http://any.name:8080/", "10.2.0.1", allowed=allowed)
    assert _is_refused("http://any.name:8080/", "10.1.0.1", "93.184.215.14", allowed=allowed)
    assert _is_refused("https://other.internal/", "192.168.0.1", allowed=allowed)


@pytest.mark.parametrize(
    "url",
    [
        *(
            "",
            "example.com",
            "//example.com/",
            "https://",
            "ftp://example.com/",
            "file:///etc/passwd",
        ),
        *(
            "https://user@example.com/",
            "https://:secret@example.com/",
            "https://example.com/#there",
        ),
        *("https://example.com:99999/", "https://exa mple.com/", "https://example.com/\r\nX: y"),
        *(
            "https://exämple.com/",
            "https://example.com\\@127.0.0.1/",
            "https://[::1/",
            "https://a\t.b/",
        ),
    ],
)
def test_malformed_urls_are_rejected(url: str) -> None:
    with pytest.raises(InvalidRequest) as refused:
        read_target(url)
    assert refused.value.location == "/push/url"


def test_url_is_parsed_into_authority_and_path() -> None:
    target = read_target("https://Example.com:8443?a=b")
    assert (target.host, target.port, target.path) == ("example.com", 8443, "/?a=b")
    assert target.authority == "Example.com:8443"
    assert read_target("http://[2001:db8::1]/x").host == str(ip_address("2001:db8::1"))
