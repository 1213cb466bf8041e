"""A three-node cluster with one bucket, for killing leaders during uploads."""

import itertools
import random
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

import httpx

from sprawl._native import slot_of
from tests.support.api.calls import publish
from tests.support.cloud.queries import rows_of, settings_of
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

_TOPICS: Final = ("one", "two", "three")
# Allows for elections and restarts on a busy machine.
_PATIENCE_S: Final = 180


class Moving:
    """Runs a program from ``tests.support.nodes.process`` on each node and tracks acked messages by topic."""

    def __init__(
        self, nodes: Nodes, folder: Path, seed: int, program: str = "fast-janitor", **settings: str
    ) -> None:
        self.acknowledged: Final[dict[str, list[str]]] = {topic: [] for topic in _TOPICS}
        # Objects uploaded by a deposed leader are deleted within seconds.
        self._program = program
        self._draw = random.Random(seed)
        self._numbers = itertools.count()
        self._objects = folder / "objects"
        settings |= settings_of(self._objects)
        first = nodes.make("one", **settings)
        self.nodes: Final = [first]
        self.start(first)
        self.publish(10)
        # The other nodes learn about existing cloud data from their initial snapshot.
        self.wait_until_moved()
        others = [nodes.make(name, first, **settings) for name in ("two", "three")]
        self.nodes += others
        for node in others:
            node.program = self._program
            node.spawn()
        _wait(lambda: all(self._holds(node) for node in self.nodes))

    def start(self, node: NodeProcess) -> None:
        """Start a node and wait until it is ready."""
        node.program = self._program
        node.spawn()
        _wait(node.is_ready)

    def publish(self, count: int) -> None:
        """Publish messages to random nodes, retrying each until it is acknowledged."""
        for number in itertools.islice(self._numbers, count):
            # Make sure that every topic exists from the start.
            is_first = number < len(_TOPICS)
            topic = _TOPICS[number] if is_first else self._draw.choice(_TOPICS)
            _wait(lambda: self._is_taken(topic, str(number)))  # noqa: B023 # it has run before the next
            self.acknowledged[topic].append(str(number))

    def move(self) -> None:
        """Request an upload of all current messages without waiting for it."""
        for topic in _TOPICS:
            _wait(lambda: self._is_asked(topic))  # noqa: B023 # as above

    def kill_leader(self, after_s: float = 0) -> NodeProcess:
        """Request an upload and kill the coordinator or a topic leader after a segment is written."""
        before = self._segments()

        def has_begun() -> bool:
            # Repeat the request, because a new leader does not inherit it.
            self.move()
            return bool(self._segments() - before)

        _wait(has_begun)
        time.sleep(after_s)
        slot = self._draw.choice((0, slot_of(self._draw.choice(_TOPICS), 0)))
        leader: NodeProcess = _wait(lambda: self._leader(slot))
        leader.kill()
        return leader

    def wait_until_moved(self) -> None:
        """Wait until every message is in the bucket."""

        def is_moved() -> bool:
            self.move()
            held = self._tiers()
            return bool(held) and not held["memory"]["messages"] and not held["disk"]["messages"]

        _wait(is_moved)

    def wait_until_cleared(self) -> None:
        """Wait until the bucket contains no orphaned segments."""

        def is_cleared() -> bool:
            held = self._tiers()
            return bool(held) and held["cloud"]["segments"] == len(self._segments())

        _wait(is_cleared)

    def read(self, topic: str) -> list[str]:
        """Read all messages of a topic, following pagination."""
        found: list[str] = []
        place = "earliest"
        while True:
            path = f"/v1/topics/{topic}/messages?from={place}&limit=1000"
            page = _wait(lambda: _ask(self._living(), path))  # noqa: B023 # it has run before the next
            found += [message["payload"] for message in page["messages"]]
            if page["up_to_date"]:
                return found
            place = f"cursor:{page['cursor']}"

    def in_bucket(self) -> tuple[int, int]:
        """Query the bucket and return the number of messages and of distinct positions."""
        query = 'select count(*), count(distinct (topic_id, partition, "offset")) from messages'
        ((messages, places),) = rows_of(self._objects, query)
        assert isinstance(messages, int) and isinstance(places, int)
        return messages, places

    def _segments(self) -> set[Path]:
        return set(self._objects.rglob("*.parquet"))

    def _living(self) -> NodeProcess:
        return next(node for node in self.nodes if node.is_running())

    def _holds(self, node: NodeProcess) -> bool:
        reported = _ask(node, "/v1/slots")
        return reported is not None and all(len(row["replicas"]) == 3 for row in reported["slots"])

    def _leader(self, slot: int = 0) -> NodeProcess | None:
        """Return the slot's leader as reported by one of the nodes."""
        reported = _ask(self._living(), "/v1/slots")
        name = reported and next(row["leader"] for row in reported["slots"] if slot < row["end"])
        leading = [node for node in self.nodes if node.settings["SPRAWL_NODE_ID"] == name]
        return leading[0] if leading and leading[0].is_running() else None

    def _tiers(self) -> dict[str, Any]:
        """Return the coordinator's tier stats, or an empty result while they are unavailable."""
        leader = self._leader()
        reported = leader and _ask(leader, "/v1/tiers")
        return {tier["tier"]: tier for tier in reported["tiers"]} if reported else {}

    def _is_taken(self, topic: str, payload: str) -> bool:
        node = self._draw.choice([node for node in self.nodes if node.is_running()])
        try:
            response = publish(node, topic, payload, headers={"Idempotency-Key": payload})
        except httpx.TransportError:
            return False
        return response.status_code in {200, 201}

    def _is_asked(self, topic: str) -> bool:
        body = {"topic": topic, "tier": "cloud"}
        try:
            response = httpx.post(f"{self._living().url}/store/tiers", json=body, timeout=60)
        except httpx.TransportError:
            return False
        return response.status_code == 200


def _wait(condition: Callable[[], Any]) -> Any:
    return until(condition, timeout_s=_PATIENCE_S)


def _ask(node: NodeProcess, path: str) -> Any:
    """Return a node's response, or None during startup or failover."""
    try:
        response = httpx.get(node.url + path, timeout=60)
    except httpx.TransportError:
        return None
    if response.status_code == 503:
        return None
    assert response.status_code == 200, response.text
    return response.json()
