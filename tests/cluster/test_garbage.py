"""The cluster survives malformed input from authenticated and unauthenticated peers."""

import socket
from itertools import count
from pathlib import Path
from random import Random
from typing import Final

import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from sprawl.cluster.gossip.seal import _HEADER, _LENGTH, PURPOSE, Boot, _nonce
from sprawl.cluster.links.handshake import PURPOSE as LINK_PURPOSE
from sprawl.cluster.links.handshake import Dialer, KeyMaterial, take_greeting
from sprawl.cluster.links.hello import Identity
from sprawl.rpc.channels import Channel
from sprawl.security import KeyRing
from tests.fuzz.good import SEEDS
from tests.fuzz.mutations import changed
from tests.fuzz.targets import TARGETS
from tests.models.link import Link
from tests.models.link_frames import Frame, Kind
from tests.support.api.calls import ask, payloads, store
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import until_settled

SECRET: Final = "a secret of the cluster"
RING: Final = KeyRing([SECRET.encode()])
RUNS: Final = Path(__file__).parents[2] / "native/fuzz/seeds"
MIB: Final = 1024 * 1024

# Maps channels to their fuzz targets.
SAID: Final = {
    Channel.RAFT: "raft",
    Channel.PUSH_PULL: "gossip_state",
    Channel.REPLICATION: "copy",
    Channel.ACKS: "positions",
    Channel.FORWARD: "forward",
    Channel.TABLE: "load",
    Channel.JOIN: "join_request",
    Channel.CLOUD: "cloud",
}

TAKES_MESSAGES: Final = {Channel.RAFT, Channel.REPLICATION, Channel.ACKS, Channel.FORWARD}


def kept(folder: Path) -> list[bytes]:
    return [file.read_bytes() for file in sorted(folder.iterdir())]


def garbage(rng: Random, name: str) -> bytes:
    """Mutate a message until it is invalid. Valid messages from authenticated peers are trusted."""
    good = kept(SEEDS / name)
    while TARGETS[name](data := changed(rng.choice(good), good, rng)):
        pass
    return data


class Peer:
    """A connection from a non-member that knows the cluster secret."""

    def __init__(self, node: NodeProcess, cluster_id: str, rng: Random) -> None:
        who = Identity("stranger", 1, ("127.0.0.1", 1), cluster_id)
        draw = KeyMaterial(rng.randbytes(32), rng.randbytes(32))
        dialer = Dialer(who, RING.derive(LINK_PURPOSE), draw)
        self._socket = socket.create_connection(("127.0.0.1", node.bind_port), timeout=60)
        self._socket.sendall(dialer.dial())
        received = bytearray()
        while (message := take_greeting(received)) is None:
            received += self._read()
        _, keys, proof = dialer.accepted(message[1])
        self._socket.sendall(proof)
        self.link = Link(keys)
        self._take(bytes(received))
        while not self.link.credit(Channel.CLOUD):
            self._take(self._read())

    def give(self, channel: Channel, body: bytes, *, is_question: bool) -> bool:
        """Send data and return True if the connection is still open after the node handles it."""
        assert (self.link.request if is_question else self.link.send)(channel, body)
        request = self.link.request(Channel.TABLE, b"load")
        try:
            self._write()
            while not any(frame.id == request for frame in self._take(self._read())):
                self._write()
        except OSError, EOFError:
            self._socket.close()
            return False
        return True

    def close(self) -> None:
        self._socket.close()

    def _write(self) -> None:
        while data := self.link.take():
            self._socket.sendall(data)

    def _read(self) -> bytes:
        if data := self._socket.recv(1 << 16):
            return data
        raise EOFError

    def _take(self, data: bytes) -> list[Frame]:
        return [f for f in self.link.receive(data) if f.kind in (Kind.REPLY, Kind.FAILURE)]


def sealed(body: bytes, boot: Boot, number: int) -> bytes:
    """Build an authenticated gossip datagram."""
    name = b"stranger"
    head = _HEADER.pack(b"SG", 1, 0, *boot, number, len(name)) + name
    context = name + boot.counter.to_bytes(8) + boot.started_ns.to_bytes(8)
    plain = _LENGTH.pack(len(body)) + body
    return head + AESGCM(RING.derive(PURPOSE, context)[0]).encrypt(_nonce(number), plain, head)


def memory_bytes(node: NodeProcess) -> int:
    status = Path(f"/proc/{node.pid}/status").read_text()
    return 1024 * int(status.partition("VmRSS:")[2].split()[0])


def strangers(node: NodeProcess, rng: Random) -> None:
    """Send garbage without authenticating."""
    address = ("127.0.0.1", node.bind_port)
    greetings, datagrams = kept(SEEDS / "greeting"), kept(SEEDS / "gossip_datagram")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        for _ in range(100):
            udp.sendto(changed(rng.choice(datagrams), datagrams, rng)[:1_400], address)
            with socket.create_connection(address, timeout=60) as tcp:
                tcp.sendall(changed(rng.choice(greetings), greetings, rng))


def members(node: NodeProcess, cluster_id: str, rng: Random, numbers: count[int]) -> None:
    """Send authenticated garbage on every channel, as one-way messages and as RPC requests."""
    runs, boot = kept(RUNS / "replica"), Boot(1, 1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        for _ in range(100):
            body = garbage(rng, "gossip_body")[:1_200]
            udp.sendto(sealed(body, boot, next(numbers)), ("127.0.0.1", node.bind_port))
    peer = Peer(node, cluster_id, rng)
    more = (Channel.TABLE, "shares"), (Channel.FORWARD, "shard_request")
    for channel, name in (*SAID.items(), *more):
        for is_question in (True, False) * 5 if channel in TAKES_MESSAGES else (True,) * 5:
            is_runs = channel is Channel.REPLICATION and not is_question
            body = changed(runs[0][3:], runs, rng) if is_runs else garbage(rng, name)
            if not peer.give(channel, body, is_question=is_question):
                peer = Peer(node, cluster_id, rng)
    peer.close()


@pytest.mark.long
def test_the_cluster_survives_malformed_peer_traffic(nodes: Nodes) -> None:
    first = nodes.make("one", SPRAWL_CLUSTER_SECRET=SECRET)
    # The test measures this node's memory.
    first.may_fork = False
    first.start()
    others = [nodes.start(name, first, SPRAWL_CLUSTER_SECRET=SECRET) for name in ("two", "three")]
    until_settled([first, *others])
    cluster_id = ask(first, "/v1/cluster")["cluster_id"]
    rng, numbers = Random(6), count(1)
    sent: list[str] = []
    sizes: list[int] = []
    for _ in range(5):
        strangers(first, rng)
        members(first, cluster_id, rng, numbers)
        for node in (first, *others):
            sent.append(str(len(sent)))
            store(node, "t", sent[-1])
        sizes.append(memory_bytes(first))
    log = first.log.read_text()
    assert "rejected: it has another cluster secret" in log
    assert "sends non-gossip datagrams" in log
    assert "Link to node stranger is down: invalid replication message: " in log
    assert sizes[-1] - sizes[1] < 4 * MIB, sizes
    assert [payloads(node, "t") for node in (first, *others)] == [sent] * 3
    for node in (first, *others):
        found = ask(node, "/v1/cluster")["members"]
        assert {m["node_id"]: m["liveness"] for m in found} == dict.fromkeys(
            ("one", "two", "three"), "alive"
        )
        assert "Traceback" not in node.log.read_text()
