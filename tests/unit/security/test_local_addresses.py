"""Local address detection."""

import socket

from sprawl.security import LocalAddresses
from sprawl.security.local_addresses import own_addresses
from sprawl.system.clock import SECOND_NS


def test_loopback_is_local_and_another_host_is_not() -> None:
    here = LocalAddresses()
    assert here.has("127.0.0.1", 0)
    assert here.has("127.9.9.9", 0)
    assert here.has("::1", 0)
    assert not here.has("192.0.2.1", 0)


def test_every_bindable_address_is_local() -> None:
    for address in own_addresses():
        if ":" not in address:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as held:
                held.bind((address, 0))
        assert LocalAddresses().has(address, 0)


def test_a_new_address_is_found_after_five_seconds_at_most() -> None:
    addresses = [frozenset({"10.0.0.1"}), frozenset({"10.0.0.1", "10.0.0.2"})]
    here = LocalAddresses(lambda: addresses.pop(0))
    assert here.has("10.0.0.1", 0)
    assert not here.has("10.0.0.2", 5 * SECOND_NS - 1)
    assert here.has("10.0.0.2", 5 * SECOND_NS)


def test_only_own_addresses_are_reported_as_loopback() -> None:
    here = LocalAddresses(lambda: frozenset({"192.0.2.1", "2001:db8::1"}))
    for own in ("192.0.2.1", "::ffff:192.0.2.1", "2001:db8::1"):
        assert here.client_address(own, 0) == "127.0.0.1"
    for unchanged in ("192.0.2.2", "2001:db8::2", "127.0.0.2", "::1", ""):
        assert here.client_address(unchanged, 0) == unchanged
