"""Links while a cluster introduces or replaces its secret and its certificates."""

import asyncio
from datetime import timedelta
from itertools import product

import pytest

from sprawl.errors import SprawlError
from sprawl.security import Certificates, KeyRing
from tests.support.fakes.linked_nodes import Node, until
from tests.support.programs.push_receiver import Authority

STEPS = ("off", "allow", "prefer", "require")
OLD, NEW = b"old", b"new"


@pytest.fixture
async def make():
    nodes = []

    async def new(node_id, **more):
        nodes.append(Node(node_id, **more))
        return await nodes[-1].start()

    yield new
    for node in nodes:
        await node.links.stop()
    # A connection that was being accepted needs a few iterations to see that its peer has closed.
    for _ in range(10):
        await asyncio.sleep(0)


def new_authority(folder):
    folder.mkdir()
    return Authority(folder, folder.name)


@pytest.mark.parametrize("feature", ["secret", "tls"])
async def test_adjacent_modes_connect_and_require_rejects_the_unprotected(make, tmp_path, feature):
    Authority(tmp_path).equip(tmp_path / "tls", "node")

    def options(mode):
        if feature == "secret":
            return {"ring": KeyRing() if mode == "off" else KeyRing([NEW], mode)}
        certificates = None if mode == "off" else Certificates(tmp_path / "tls")
        return {"certificates": certificates, "tls_mode": mode}

    nodes = {mode: await make(mode, **options(mode)) for mode in STEPS}
    failing = {
        (dialer, acceptor)
        for dialer, acceptor in product(STEPS, STEPS)
        if dialer != acceptor
        and isinstance(await nodes[dialer].call_address(nodes[acceptor]), SprawlError)
    }
    assert failing == {
        *(("off", "require"), ("allow", "require")),
        *(("prefer", "off"), ("require", "off")),
    }


async def check_only_outdated_is_disconnected(one, current, outdated, revoke):
    for peer in current, outdated:
        peer.connect(one)
    await until(lambda: len(one.links.node_ids) == 2)
    link = one.links._links["current"]
    before = link.handshake_key, link.authorities
    revoke()

    def is_checked():
        one.links.heartbeat(is_late=True)
        is_renewed = (link.handshake_key, link.authorities) != before
        return is_renewed and ("down", "outdated") in one.events

    await until(is_checked)
    assert one.links.node_ids == ("current",)
    assert ("down", "current") not in one.events


async def test_removing_a_secret_disconnects_only_peers_without_the_new_one(make):
    one = await make("one", ring=KeyRing([NEW, OLD]))
    current = await make("current", ring=KeyRing([OLD, NEW]))
    outdated = await make("outdated", ring=KeyRing([OLD]))
    await check_only_outdated_is_disconnected(
        one, current, outdated, lambda: one.links.credentials.use_ring(KeyRing([NEW]))
    )


async def test_removing_a_ca_disconnects_only_the_peers_that_it_certified(make, tmp_path):
    old, new = new_authority(tmp_path / "old"), new_authority(tmp_path / "new")
    certificates = {}
    for name, issuer, other in ("one", new, old), ("current", new, old), ("outdated", old, new):
        issuer.equip(tmp_path / name, name, other)
        certificates[name] = Certificates(tmp_path / name)

    def revoke():
        new.equip(tmp_path / "one", "one")
        assert certificates["one"].renew()

    nodes = [await make(name, certificates=own) for name, own in certificates.items()]
    await check_only_outdated_is_disconnected(*nodes, revoke)


@pytest.mark.long
async def test_a_link_ends_with_a_certificate_that_is_not_renewed(make, tmp_path):
    authority, certificates = Authority(tmp_path), {}
    for name, life_s in ("one", 3_600), ("current", 8), ("outdated", 8):
        authority.life = timedelta(seconds=life_s)
        authority.equip(tmp_path / name, name)
        certificates[name] = Certificates(tmp_path / name)
    one, *peers = [await make(name, certificates=own) for name, own in certificates.items()]
    for peer in peers:
        peer.connect(one)
    await until(lambda: len(one.links.node_ids) == 2)
    link = one.links._links["current"]
    first_end_s = link.certificate_end_s
    authority.life = timedelta(hours=1)
    authority.equip(tmp_path / "current", "current")
    assert certificates["current"].renew()

    def is_checked():
        one.links.heartbeat(is_late=True)
        return link.certificate_end_s > first_end_s and ("down", "outdated") in one.events

    await until(is_checked)
    assert one.links.node_ids == ("current",)
    assert ("down", "current") not in one.events
