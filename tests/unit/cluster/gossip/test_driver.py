"""The gossip driver on real loopback sockets."""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from dataclasses import replace
from functools import partial
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
import uvloop

from sprawl.cluster.gossip import LAN, LOCAL, Gossip, Member
from sprawl.cluster.gossip.messages import encoded_state
from sprawl.cluster.links import Identity, PeerTrust
from sprawl.errors import Unavailable
from sprawl.security import KeyRing, LocalAddresses
from sprawl.system.clock import SystemClock
from tests.support.polling import async_until
from tests.support.ports import free_ports

SECRET = KeyRing([b"a secret of this test"])


class Elsewhere(LocalAddresses):
    """Treats every address as remote."""

    def has(self, address: str, now_ns: int) -> bool:
        return False


class OneAddress(LocalAddresses):
    """Treats only 127.0.0.1 as local."""

    def has(self, address: str, now_ns: int) -> bool:
        return address == "127.0.0.1"


class Nodes:
    """Starts gossip drivers, each on its own port."""

    def __init__(self) -> None:
        self.drivers: list[Gossip] = []
        self.changes: list[tuple[str, Member]] = []
        self._sockets: list[socket.socket] = []
        self._tasks: list[asyncio.Task[None]] = []

    def start(
        self,
        name: str,
        seeds: tuple[str, ...] = (),
        address: str = "127.0.0.1",
        port: int = 0,
        **options: Any,
    ) -> Gossip:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sock.setblocking(False)
        sock.bind((address, port))
        self._sockets.append(sock)
        get = options.get
        driver = Gossip(
            [sock],
            Identity(name, get("boot_counter", 1), sock.getsockname(), get("cluster_id", "c")),
            PeerTrust(
                get("keys", SECRET), None, get("is_insecure", False), get("here", LocalAddresses())
            ),
            clock=SystemClock(),
            rng=Random(name),
            spawn=self._spawn,
            on_change=lambda member: self.changes.append((name, member)),
            links=get("links"),
            timing=get("timing", LOCAL),
        )
        driver.start(seeds)
        self.drivers.append(driver)
        return driver

    def _spawn(self, name: str, work: Any) -> None:
        self._tasks.append(asyncio.get_running_loop().create_task(work, name=name))

    async def stop(self) -> None:
        for driver in self.drivers:
            driver.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for sock in self._sockets:
            sock.close()


@pytest.fixture
async def nodes() -> AsyncIterator[Nodes]:
    found = Nodes()
    yield found
    await found.stop()


def seed(driver: Gossip) -> tuple[str]:
    return (f"localhost:{driver.me.address[1]}",)


until = partial(async_until, timeout_s=20)


def alive(driver: Gossip) -> list[str]:
    return [member.node_id for member in driver.members() if member.state == "alive"]


@pytest.mark.parametrize("count", [2, 10])
async def test_nodes_form_a_cluster(nodes: Nodes, count: int) -> None:
    first = nodes.start("n0")
    first.set_meta(b"http 8080")
    for number in range(1, count):
        nodes.start(f"n{number}", seed(first), cluster_id="")
    await until(lambda: all(len(alive(driver)) == count for driver in nodes.drivers))
    assert {driver._swim.cluster_id for driver in nodes.drivers} == {"c"}
    assert [driver.members()[0].meta for driver in nodes.drivers] == [b"http 8080"] * count
    assert ("n1", nodes.drivers[0].me) in nodes.changes


def test_nodes_form_a_cluster_under_uvloop() -> None:
    async def form() -> None:
        nodes = Nodes()
        first = nodes.start("n0")
        # One extra seed has no listener, and sending to the other fails.
        nodes.start("n1", (*seed(first), "127.0.0.1:1", "255.255.255.255:1"))
        await until(lambda: all(len(alive(driver)) == 2 for driver in nodes.drivers))
        await until(lambda: nodes.drivers[1].counters().get("unsent"))
        await nodes.stop()

    uvloop.run(form())


async def test_a_first_node_may_name_itself_as_its_seed(nodes: Nodes) -> None:
    first = nodes.start("n0")
    nodes.start("n1", seed(first))
    own = nodes.start("n2", ("localhost:1",))
    await until(lambda: len(alive(first)) == 2 and own.seeds)  # A thread resolves the name.
    assert own.seeds == {("127.0.0.1", 1): ""}
    assert own.members() == (own.me,)


@pytest.mark.medium
async def test_lone_node_warns_about_the_dead_seed_but_not_itself(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sprawl.cluster.gossip.driver._RESOLVE_S", 0.02)
    # Disable rate limiting: the same warning may have been logged during startup.
    monkeypatch.setattr("sprawl.cluster.gossip.rejection_log._PAUSE_NS", 0)
    ports = free_ports(2)
    seeds = tuple(f"127.0.0.1:{port}" for port in ports)
    first, other = (nodes.start(f"n{at}", seeds, port=port) for at, port in enumerate(ports))
    await until(lambda: len(alive(first)) == len(alive(other)) == 2)
    caplog.clear()
    other.stop()
    await until(lambda: "does not respond" in caplog.text)
    logged = [line.split()[1] for line in caplog.messages if "does not respond" in line]
    assert logged == [seeds[1]]


async def test_new_cluster_id_reaches_peers(nodes: Nodes) -> None:
    first = nodes.start("n0", cluster_id="")
    other = nodes.start("n1", seed(first), cluster_id="")
    await until(lambda: len(alive(first)) == len(alive(other)) == 2)
    assert not other._swim.cluster_id
    first._swim.cluster_id = "made"
    await until(lambda: other._swim.cluster_id == "made")


async def test_graceful_leave_reaches_peers(nodes: Nodes) -> None:
    first = nodes.start("n0")
    other = nodes.start("n1", seed(first))
    await until(lambda: len(alive(first)) == len(alive(other)) == 2)
    assert await other.leave()
    other.stop()
    await until(lambda: [member.state for member in first.members()] == ["alive", "left"])


@pytest.mark.medium
async def test_suspect_affects_only_unknown_members(nodes: Nodes) -> None:
    first = nodes.start("n0")
    other = nodes.start("n1", seed(first))
    await until(lambda: len(alive(first)) == len(alive(other)) == 2)
    silent = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    silent.bind(("127.0.0.1", 0))
    with silent:
        first.suspect([("n1", other.me.address), ("n2", silent.getsockname())])
        assert [member.state for member in first.members()] == ["alive", "alive", "suspect"]
        states = {"n0": "alive", "n1": "alive", "n2": "dead"}
        for driver in (first, other):
            await until(
                lambda driver=driver: {m.node_id: m.state for m in driver.members()} == states
            )
    assert other.me.incarnation == 0


async def test_live_unknown_member_refutes_suspicion(nodes: Nodes) -> None:
    first, other = nodes.start("n0"), nodes.start("n1")
    first.suspect([("n1", other.me.address)])
    await until(lambda: len(alive(first)) == len(alive(other)) == 2)
    assert not [member for _, member in nodes.changes if member.state == "dead"]


async def test_metadata_arrives_and_is_bounded(nodes: Nodes) -> None:
    first = nodes.start("n0")
    other = nodes.start("n1", seed(first))
    await until(lambda: len(alive(other)) == 2)
    first.set_meta(b"x" * 512)
    await until(lambda: other.members()[0].meta == b"x" * 512)
    with pytest.raises(ValueError, match="gossip_meta_bytes_max 512"):
        first.set_meta(b"x" * 513)


@pytest.mark.medium
@pytest.mark.parametrize(
    ("first", "second", "here", "there"),
    [
        ({}, {"keys": KeyRing([b"another"])}, "another cluster secret", "another cluster secret"),
        ({}, {"keys": KeyRing()}, "SPRAWL_CLUSTER_SECRET", "SPRAWL_CLUSTER_SECRET"),
        (
            {"keys": KeyRing(), "here": Elsewhere()},
            {"keys": KeyRing()},
            "or start them all with -insecure",
            "or start them all with -insecure",
        ),
        ({}, {"cluster_id": "other"}, "another cluster", "another cluster"),
    ],
    ids=["other secret", "one has none", "other host", "other cluster"],
)
async def test_rejection_is_logged_once_on_both_sides(
    nodes: Nodes,
    caplog: pytest.LogCaptureFixture,
    first: dict[str, Any],
    second: dict[str, Any],
    here: str,
    there: str,
) -> None:
    caplog.set_level(logging.WARNING, "sprawl")
    one = nodes.start("n0", **first)
    other = nodes.start("n1", seed(one), **second)
    await until(lambda: other.counters().get("refused_by_others", 0) >= 3)
    rejected = [line for line in caplog.messages if f":{other.me.address[1]} rejected" in line]
    rejects = [line for line in caplog.messages if f":{one.me.address[1]} rejects" in line]
    assert len(rejected) == len(rejects) == 1
    assert here in rejected[0]
    assert there in rejects[0]
    assert alive(one) == ["n0"]
    assert alive(other) == ["n1"]


async def test_duplicate_node_id_is_rejected(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    first = nodes.start("n0")
    duplicate = nodes.start("n0", seed(first), boot_counter=9)
    await until(lambda: duplicate.counters().get("refused_by_others"))
    assert any("has the same id" in line for line in caplog.messages)


async def test_insecure_mode_accepts_remote_hosts_without_a_secret(nodes: Nodes) -> None:
    options = {"keys": KeyRing(), "here": Elsewhere(), "is_insecure": True}
    first = nodes.start("n0", **options)
    other = nodes.start("n1", seed(first), **options)
    await until(lambda: len(alive(first)) == len(alive(other)) == 2)


async def test_noise_on_the_port_changes_nothing(nodes: Nodes) -> None:
    first = nodes.start("n0")
    noise = Random(1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for sent in range(100):
            size = noise.choice([0, 1, 29, 100, 1_400, 1_401, 60_000])
            head = noise.choice([b"", b"SG", b"SG\x01\x00", b"SG\x01\x00" + bytes(25)])
            sock.sendto(head + noise.randbytes(size), first.me.address)
            # Send one at a time, or the kernel drops datagrams when its buffer is full.
            await until(lambda sent=sent: first.counters().get("received", 0) > sent)
    counters = first.counters()
    dropped = [counters[cause] for cause in ("oversized", "malformed", "forged", "version")]
    assert sum(dropped) == 100
    assert min(dropped) > 0
    assert first.members() == (first.me,)


async def test_full_state_exchange_prefers_a_link(nodes: Nodes) -> None:
    calls: list[str] = []

    async def call(node_id: str, _channel: object, body: bytes, _timeout_s: float) -> bytes:
        calls.append(node_id)
        if len(calls) == 1:
            raise Unavailable("no link yet")
        return first.handle_exchange("n1", body)

    first, links = nodes.start("n0"), SimpleNamespace(call=call, boot=lambda _: None)
    nodes.start(
        "n1", seed(first), timing=replace(LOCAL, exchange_interval_ns=50_000_000), links=links
    )
    await until(lambda: len(calls) >= 3)
    counters = nodes.drivers[1].counters()
    assert counters["exchanges_without_link"] == 1
    assert "states_refused" not in counters


async def test_full_state_exchange_adds_unknown_members(
    nodes: Nodes,
) -> None:
    first, second = nodes.start("n0"), nodes.start("n1")
    third = nodes.start("n2", seed(second))
    await until(lambda: len(second.members()) == 2)
    second.stop()
    third.stop()
    own = encoded_state("c", first._swim.updates())
    first.handle_exchange("n1", second.handle_exchange("n0", own))
    assert [member.node_id for member in first.members()] == ["n0", "n1", "n2"]


async def test_local_timing_is_used_while_all_members_are_on_one_host(nodes: Nodes) -> None:
    first = nodes.start("n1", timing=None, here=OneAddress())
    nodes.start("n2", seed(first))
    await until(lambda: len(first.members()) == 2)
    assert first._swim.timing is LOCAL
    third = nodes.start("n3", seed(first), "127.0.0.2")
    await until(lambda: len(first.members()) == 3)
    assert first._swim.timing is LAN
    await third.leave()
    await until(lambda: first._swim.timing is LOCAL)
