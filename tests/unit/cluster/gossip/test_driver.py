"""Real sockets on the loopback."""

import asyncio
import logging
import socket
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from random import Random
from typing import Any

import pytest
import uvloop

from sprawl.clock import SystemClock
from sprawl.cluster.gossip import LAN, LOCAL, Gossip, Member
from sprawl.cluster.gossip.messages import encoded_state
from sprawl.errors import Unavailable
from sprawl.security import Here, KeyRing
from tests.ports import free_ports

SECRET = KeyRing([b"a secret of this test"])


class Elsewhere(Here):
    """A host that holds every peer for one of another host."""

    def has(self, address: str, now_ns: int) -> bool:
        return False


class OneAddress(Here):
    """A host with one address: another loopback one is that of another host."""

    def has(self, address: str, now_ns: int) -> bool:
        return address == "127.0.0.1"


class Nodes:
    """Hosts on ports of their own."""

    def __init__(self) -> None:
        self.hosts: list[Gossip] = []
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
        held = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        held.setblocking(False)
        held.bind((address, port))
        self._sockets.append(held)
        defaults = {"keys": SECRET, "boot_counter": 1, "pace": LOCAL, "cluster_id": "c"}
        host = Gossip(
            [held],
            node_id=name,
            advertise=held.getsockname(),
            clock=SystemClock(),
            rng=Random(name),
            spawn=self._spawn,
            on_change=lambda member: self.changes.append((name, member)),
            seeds=seeds,
            **defaults | options,
        )
        host.start()
        self.hosts.append(host)
        return host

    def _spawn(self, name: str, work: Any) -> None:
        self._tasks.append(asyncio.get_running_loop().create_task(work, name=name))

    async def stop(self) -> None:
        for host in self.hosts:
            host.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for held in self._sockets:
            held.close()


@pytest.fixture
async def nodes() -> AsyncIterator[Nodes]:
    found = Nodes()
    yield found
    await found.stop()


def seed(host: Gossip) -> tuple[str]:
    return (f"localhost:{host.me.address[1]}",)


async def until(is_met: Callable[[], object], timeout_s: float = 20) -> float:
    """Seconds until the condition held."""
    loop = asyncio.get_running_loop()
    begin = loop.time()
    async with asyncio.timeout(timeout_s):
        while not is_met():
            await asyncio.sleep(0.005)
    return loop.time() - begin


def alive(host: Gossip) -> list[str]:
    return [member.node_id for member in host.members() if member.state == "alive"]


@pytest.mark.parametrize("count", [2, 10])
async def test_nodes_form_a_cluster(nodes: Nodes, count: int) -> None:
    first = nodes.start("n0", meta=b"http 8080")
    for number in range(1, count):
        nodes.start(f"n{number}", seed(first), cluster_id="")
    await until(lambda: all(len(alive(host)) == count for host in nodes.hosts))
    assert {host.cluster_id for host in nodes.hosts} == {"c"}
    assert [host.members()[0].meta for host in nodes.hosts] == [b"http 8080"] * count
    assert ("n1", nodes.hosts[0].me) in nodes.changes


def test_nodes_form_a_cluster_under_uvloop() -> None:
    async def form() -> None:
        nodes = Nodes()
        first = nodes.start("n0")
        # Nothing is there, and nothing can be sent to the other.
        nodes.start("n1", (*seed(first), "127.0.0.1:1", "255.255.255.255:1"))
        await until(lambda: all(len(alive(host)) == 2 for host in nodes.hosts))
        await until(lambda: nodes.hosts[1].counters().get("unsent"))
        await nodes.stop()

    uvloop.run(form())


async def test_a_first_node_may_name_itself_as_its_seed(nodes: Nodes) -> None:
    first = nodes.start("n0")
    nodes.start("n1", seed(first))
    own = nodes.start("n2", ("localhost:1",))
    await until(lambda: len(alive(first)) == 2)
    assert own.seeds == {("127.0.0.1", 1): ""}
    assert own.members() == (own.me,)


async def test_who_is_alone_names_the_seed_that_died_and_not_itself(
    nodes: Nodes, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sprawl.cluster.gossip.driver._LOOK_UP_AGAIN_S", 0.02)
    # Each may have missed the other one when it began.
    monkeypatch.setattr("sprawl.cluster.gossip.rejection_log._PAUSE_NS", 0)
    ports = free_ports(2)
    seeds = tuple(f"127.0.0.1:{port}" for port in ports)
    first, other = (nodes.start(f"n{at}", seeds, port=port) for at, port in enumerate(ports))
    await until(lambda: len(alive(first)) == len(alive(other)) == 2)
    caplog.clear()
    other.stop()
    await until(lambda: "does not answer" in caplog.text)
    said = [line.split()[1] for line in caplog.messages if "does not answer" in line]
    assert said == [seeds[1]]


async def test_a_cluster_that_is_made_is_heard_of(nodes: Nodes) -> None:
    heard: list[str] = []
    first = nodes.start("n0", cluster_id="")
    other = nodes.start("n1", seed(first), cluster_id="", on_cluster_id=heard.append)
    await until(lambda: len(alive(first)) == len(alive(other)) == 2)
    assert (other.cluster_id, heard) == ("", [])
    first.set_cluster_id("made")
    await until(lambda: heard)
    assert (other.cluster_id, heard) == ("made", ["made"])


async def test_who_leaves_is_known_to_have_left(nodes: Nodes) -> None:
    first = nodes.start("n0")
    other = nodes.start("n1", seed(first))
    await until(lambda: len(alive(first)) == len(alive(other)) == 2)
    assert await other.leave()
    other.stop()
    await until(lambda: [member.state for member in first.members()] == ["alive", "left"])


async def test_who_was_never_heard_dies_and_who_was_is_not_suspected(nodes: Nodes) -> None:
    first = nodes.start("n0")
    other = nodes.start("n1", seed(first))
    await until(lambda: len(alive(first)) == len(alive(other)) == 2)
    silent = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    silent.bind(("127.0.0.1", 0))
    with silent:
        first.suspect([("n1", other.me.address), ("n2", silent.getsockname())])
        assert [member.state for member in first.members()] == ["alive", "alive", "suspect"]
        states = {"n0": "alive", "n1": "alive", "n2": "dead"}
        for host in (first, other):
            await until(lambda host=host: {m.node_id: m.state for m in host.members()} == states)
    assert other.me.incarnation == 0


async def test_who_was_never_heard_refutes(nodes: Nodes) -> None:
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
async def test_a_refusal_is_one_line_on_both_sides(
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
    refused = [line for line in caplog.messages if f":{other.me.address[1]} refused" in line]
    refuses = [line for line in caplog.messages if f":{one.me.address[1]} refuses" in line]
    assert len(refused) == len(refuses) == 1
    assert here in refused[0]
    assert there in refuses[0]
    assert alive(one) == ["n0"]
    assert alive(other) == ["n1"]


async def test_a_second_node_with_the_same_id_is_refused(
    nodes: Nodes, caplog: pytest.LogCaptureFixture
) -> None:
    first = nodes.start("n0")
    twin = nodes.start("n0", seed(first), boot_counter=9)
    await until(lambda: twin.counters().get("refused_by_others"))
    assert any("has the same id" in line for line in caplog.messages)


async def test_other_hosts_are_heard_without_a_secret_when_asked_for(nodes: Nodes) -> None:
    options = {"keys": KeyRing(), "here": Elsewhere(), "is_insecure": True}
    first = nodes.start("n0", **options)
    other = nodes.start("n1", seed(first), **options)
    await until(lambda: len(alive(first)) == len(alive(other)) == 2)


async def test_noise_on_the_port_changes_nothing(nodes: Nodes) -> None:
    first = nodes.start("n0")
    noise = Random(1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as held:
        for sent in range(100):
            size = noise.choice([0, 1, 29, 100, 1_400, 1_401, 60_000])
            head = noise.choice([b"", b"SG", b"SG\x01\x00", b"SG\x01\x00" + bytes(25)])
            held.sendto(head + noise.randbytes(size), first.me.address)
            # One after another: the kernel drops what has no room.
            await until(lambda sent=sent: first.counters().get("received", 0) > sent)
    counters = first.counters()
    dropped = [counters[cause] for cause in ("oversized", "malformed", "forged", "version")]
    assert sum(dropped) == 100
    assert min(dropped) > 0
    assert first.members() == (first.me,)


async def test_whole_states_go_over_a_link_where_there_is_one(nodes: Nodes) -> None:
    asked: list[str] = []

    async def call(node_id: str, body: bytes) -> bytes:
        asked.append(node_id)
        if len(asked) == 1:
            raise Unavailable("no link yet")
        return first.answer_state("n1", body)

    first = nodes.start("n0")
    nodes.start("n1", seed(first), pace=replace(LOCAL, exchange_interval_ns=50_000_000), call=call)
    await until(lambda: len(asked) >= 3)
    counters = nodes.hosts[1].counters()
    assert counters["exchanges_without_link"] == 1
    assert "states_refused" not in counters


async def test_a_state_that_came_over_a_link_names_members_of_which_no_datagram_told(
    nodes: Nodes,
) -> None:
    first, second = nodes.start("n0"), nodes.start("n1")
    third = nodes.start("n2", seed(second))
    await until(lambda: len(second.members()) == 2)
    second.stop()
    third.stop()
    own = encoded_state("c", first._swim.updates())
    first.answer_state("n1", second.answer_state("n0", own))
    assert [member.node_id for member in first.members()] == ["n0", "n1", "n2"]


async def test_the_pace_is_that_of_one_machine_while_all_are_on_it(nodes: Nodes) -> None:
    first = nodes.start("n1", pace=None, here=OneAddress())
    nodes.start("n2", seed(first))
    await until(lambda: len(first.members()) == 2)
    assert first._swim.pace is LOCAL
    third = nodes.start("n3", seed(first), "127.0.0.2")
    await until(lambda: len(first.members()) == 3)
    assert first._swim.pace is LAN
    await third.leave()
    await until(lambda: first._swim.pace is LOCAL)


async def test_the_others_hear_the_newest_report(nodes: Nodes) -> None:
    first = nodes.start("a")
    second = nodes.start("b", seed(first))
    await until(lambda: alive(first) == alive(second) == ["a", "b"])
    for body in (b"idle", bytes(1_000)):
        first.report(body)
        await until(lambda body=body: second.reports() == {"a": body})
    assert first.reports() == {}
    with pytest.raises(ValueError, match="1001 bytes exceeds gossip_report_bytes_max 1000"):
        first.report(bytes(1_001))
