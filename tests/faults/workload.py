"""Producers and readers that run during faults and record a history.

Each client is a thread with one raw connection and keeps running across node crashes. A producer
has one request in flight, with one message or ``batch_count`` individually acknowledged ones, and
ignores incomplete responses. A reader polls one partition by offset.

Each message id is sent once, except by retrying producers, which use idempotency keys. All attempts
for a message form one event, from the first attempt to the last.
"""

import json
import random
import re
import threading
import time
from base64 import b64decode
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Final, Self

import httpx

from tests.faults.history import Event, History, content_hash, now, outcome_of
from tests.models.batch import HEADER
from tests.support.api.raw_socket import Answer, Wire
from tests.support.polling import until

ANSWER_S: Final = 60
_READ_COUNT: Final = 1_000
# Reconnect delay. No result depends on it.
_RETRY_S: Final = 0.02
# How long a publish is retried. Well within the deduplication window.
_REPEAT_NS: Final = 120_000_000_000
ID_HEADER: Final = "id"
# Generation of a group that is never updated.
_GENERATION: Final = 1
# Size of a batch's base offset and length fields, which the length excludes.
_UNCOUNTED_BYTES: Final = 12
_EARLIEST: Final = re.compile(r"the earliest is (\d+)")


@dataclass(frozen=True, slots=True)
class Plan:
    """Workload shape: ``topics`` with ``partitions`` each, ``producers`` and per-partition readers.

    With ``group``, each partition's first reader commits its progress. With ``repeats``, every
    second producer, starting with the first, retries requests that got no response. With
    ``rereads``, readers return to the oldest message after every page. ``retained_count`` limits
    the partitions of all topics except the first ``unlimited_topics``.
    """

    level: str = "disk"
    topics: int = 2
    partitions: int = 2
    producers: int = 8
    readers: int = 4
    group: str = ""
    body_bytes: int = 128
    batch_count: int = 1
    ttl_share: float = 0.0
    ttl_s: int = 3_600
    pace_s: float = 0.0
    repeats: bool = False
    rereads: bool = False
    retained_count: int = 0
    unlimited_topics: int = 0
    # After this timeout a client reconnects and records the outcome as unknown.
    answer_s: float = ANSWER_S

    def all_partitions(self) -> list[tuple[str, int]]:
        """Every (topic, partition)."""
        return [(f"faults-{t}", p) for t in range(self.topics) for p in range(self.partitions)]

    def has_retention(self, topic: str) -> bool:
        """Whether retention removes the topic's older messages."""
        return self.retained_count > 0 and int(topic.rpartition("-")[2]) >= self.unlimited_topics


@dataclass(slots=True)
class _Publish:
    """A publish request. ``asked`` holds the shared fields and ``messages`` the per-message ones."""

    request: bytes
    asked: Event
    messages: list[Event]
    tries_count: int = 0

    @property
    def is_unknown(self) -> bool:
        return any(message["outcome"] == "unknown" for message in self.messages)

    def learn(self, receipts: list[Event]) -> None:
        """Record an attempt's response. A rejection says nothing about earlier attempts."""
        for message, receipt in zip(self.messages, receipts, strict=True):
            assert receipt["status"] != 409, f"{message['msg_id']} is not known again by its key"
            if not self.tries_count or receipt["outcome"] == "ok" != message["outcome"]:
                message.update(receipt)
        self.tries_count += 1
        self.asked |= {"t_ret": now(), "tries": self.tries_count}


class Workload:
    """The clients; use it as a context manager, or ``start``, ``stop`` and ``final_read``."""

    def __init__(
        self,
        port: int,
        history: History,
        plan: Plan,
        seed: int = 0,
        address: str = "127.0.0.1",
    ) -> None:
        self._place = (address, port)
        self._url = f"http://{address}:{port}"
        self._history = history
        self.plan = plan
        self._seed = seed
        self._stop = threading.Event()
        self._threads: list[threading.Thread] = []
        self._failures: list[BaseException] = []
        self._acked = [0] * plan.producers
        self._seen = [0] * plan.readers
        self._statuses: dict[int | None, int] = {}

    @property
    def acked_count(self) -> int:
        """The number of publishes acknowledged so far."""
        return sum(self._acked)

    @property
    def seen_count(self) -> int:
        """The number of messages read so far."""
        return sum(self._seen)

    @property
    def statuses(self) -> dict[int | None, int]:
        """Response counts by status. None means no response."""
        return dict(self._statuses)

    def make_topics(self) -> None:
        """Create the topics with the workload's durability level."""
        for number in range(self.plan.topics):
            body: Event = {"partitions": self.plan.partitions, "durability": self.plan.level}
            if self.plan.has_retention(f"faults-{number}"):
                body["retention"] = {"count": self.plan.retained_count}
            answer = httpx.put(
                f"{self._url}/v1/topics/faults-{number}",
                json=body,
                timeout=ANSWER_S,
            )
            assert answer.status_code in (200, 201), answer.text
        if self.plan.group:
            group = {"topics": [f"faults-{number}" for number in range(self.plan.topics)]}
            url = f"{self._url}/consumer-groups/{self.plan.group}"
            made = httpx.put(url, json=group, timeout=ANSWER_S)
            assert made.json()["generation"] == _GENERATION, made.text

    def start(self) -> None:
        """Start all clients."""
        for number in range(self.plan.producers):
            self._spawn(self._produce, number)
        for number in range(self.plan.readers):
            self._spawn(self._read, number)

    def stop(self) -> None:
        """Stop all clients and re-raise any client's exception."""
        self._stop.set()
        for thread in self._threads:
            thread.join(ANSWER_S + 5)
            assert not thread.is_alive(), f"{thread.name} has not ended"
        self._threads.clear()
        if self._failures:
            raise self._failures[0]

    def abandon(self) -> None:
        """Signal all clients to stop without waiting. Used after a test failure."""
        self._stop.set()

    def wait_for(self, count: int, timeout_s: float = 120) -> None:
        """Wait for ``count`` more acknowledged publishes."""
        goal = self.acked_count + count
        self.wait_until(lambda: self.acked_count >= goal, timeout_s)

    def wait_until(
        self, condition: Callable[[], bool], timeout_s: float = 120, interval_s: float = 0.005
    ) -> None:
        """Wait until the condition holds. Fail as soon as a client has failed."""

        def is_met() -> bool:
            if condition():
                return True
            assert not self._failures, self._failures[0]
            return False

        until(
            is_met, lambda: f"statuses {self._statuses}", timeout_s=timeout_s, interval_s=interval_s
        )

    def final_read(
        self, patience_s: float = 0, expected: Iterable[tuple[str, int, int]] = ()
    ) -> set[tuple[str, int, int]]:
        """Read every partition in full, retrying failed reads until the timeout.

        Return each ``expected`` (topic, partition, offset) that was neither read nor in a gap.
        """
        missing = set(expected)
        for topic, partition in self.plan.all_partitions():
            position, is_at_end = 0, False
            end_s = time.monotonic() + patience_s
            with _Client(self._place) as client:
                while not is_at_end:
                    try:
                        event, position = _poll(client, "final", topic, partition, position)
                    except ConnectionError:
                        if time.monotonic() > end_s:
                            raise
                        time.sleep(_RETRY_S)
                        continue
                    is_at_end = event["up_to_date"]
                    self._history.write(event | {"final": True})
                    missing -= {(topic, partition, entry[0]) for entry in event["seen"]}
                    # A gap after a crash spans 2^24 offsets, so do not enumerate it.
                    for first, end, _ in event.get("gaps", ()):
                        low, high = (topic, partition, first), (topic, partition, end)
                        missing = {place for place in missing if not low <= place < high}
                    end_s = time.monotonic() + patience_s
        return missing

    def read_epochs(self, topic: str, partition: int, slot: int, patience_s: float) -> None:
        """Record the epochs of a partition's stored batches, retrying reads until the timeout."""
        runs: list[list[int]] = []
        place, is_at_end, end_s = "earliest", False, time.monotonic() + patience_s
        with _Client(self._place) as client:
            while not is_at_end:
                target = f"/v1/topics/{topic}/messages?partition={partition}&from={place}"
                lines = [f"GET {target}&limit={_READ_COUNT} HTTP/1.1", "Host: localhost"]
                lines += ["Accept: application/x-sprawl-batch", "", ""]
                answer = client.exchange("\r\n".join(lines).encode())
                if answer is None or answer.status == 503:
                    assert time.monotonic() < end_s, f"no answer to {target}"
                    time.sleep(_RETRY_S)
                    continue
                assert answer.status == 200, f"{target}: {answer.status} {answer.body[:500]!r}"
                _add_runs(runs, answer.body)
                place = f"cursor:{answer.headers['sprawl-cursor']}"
                is_at_end = answer.headers.get("sprawl-up-to-date") == "true"
                end_s = time.monotonic() + patience_s
        where = {"topic": topic, "partition": partition, "slot": slot}
        self._history.write({"op": "epochs", **where, "runs": runs})

    def _spawn(self, run: Callable[[int], None], number: int) -> None:
        def guarded() -> None:
            try:
                run(number)
            except BaseException as error:  # noqa: BLE001
                # stop() re-raises this in the test's thread.
                self._failures.append(error)

        thread = threading.Thread(target=guarded, name=f"{run.__name__}-{number}", daemon=True)
        self._threads.append(thread)
        thread.start()

    def _produce(self, number: int) -> None:
        plan = self.plan
        draw = random.Random(f"{self._seed}-{number}")
        repeats = plan.repeats and number % 2 == 0
        seq, unknown = 0, deque[_Publish]()
        with _Client(self._place, plan.answer_s) as client:
            while not self._stop.is_set():
                if not client.connect():
                    # The connection failed, so nothing was sent.
                    self._stop.wait(_RETRY_S)
                    continue
                # Interleave new publishes, because a retry's slot may be unavailable for a long
                # time.
                if unknown and draw.random() < 0.5:
                    publish = unknown.popleft()
                else:
                    publish = self._new_publish(number, seq, draw, is_keyed=repeats)
                    seq += plan.batch_count
                if publish.tries_count and now() > publish.asked["t_inv"] + _REPEAT_NS:
                    self._write(number, publish)
                    continue
                receipts = _receipts(client.exchange(publish.request), plan.batch_count)
                publish.learn(receipts)
                for receipt in receipts:
                    status = receipt["status"]
                    self._statuses[status] = self._statuses.get(status, 0) + 1
                if repeats and publish.is_unknown:
                    unknown.append(publish)
                else:
                    self._write(number, publish)
                if receipts[0]["outcome"] == "fail" or plan.pace_s:
                    self._stop.wait(plan.pace_s or _RETRY_S)
        for publish in unknown:
            self._write(number, publish)

    def _new_publish(
        self, number: int, seq: int, draw: random.Random, *, is_keyed: bool
    ) -> _Publish:
        """Create the producer's next publish."""
        plan, proc = self.plan, f"producer-{self._seed}-{number}"
        topic, partition = draw.choice(plan.all_partitions())
        msg_ids = [f"m{self._seed}-{number}-{seq + at}" for at in range(plan.batch_count)]
        bodies = [_body(msg_id, plan.body_bytes, draw) for msg_id in msg_ids]
        ttl_s = plan.ttl_s if draw.random() < plan.ttl_share else 0
        if plan.batch_count == 1:
            request = publish_request(
                topic, partition, msg_ids[0], bodies[0], plan.level, ttl_s, is_keyed=is_keyed
            )
        else:
            request = batch_request(
                topic, partition, msg_ids, bodies, plan.level, ttl_s, is_keyed=is_keyed
            )
        messages: list[Event] = [
            {"seq": seq + at, "msg_id": msg_id, "hash": content_hash(body)}
            for at, (msg_id, body) in enumerate(zip(msg_ids, bodies, strict=True))
        ]
        asked: Event = {
            "proc": proc,
            "op": "pub",
            "topic": topic,
            "partition": partition,
            "producer": proc,
            "level": plan.level,
            "node": self._url,
            "t_inv": now(),
        }
        return _Publish(request, asked | ({"ttl_s": ttl_s} if ttl_s else {}), messages)

    def _write(self, number: int, publish: _Publish) -> None:
        """Record a publish's final outcome."""
        self._history.write_all(publish.asked | message for message in publish.messages)
        self._acked[number] += sum(message["outcome"] == "ok" for message in publish.messages)

    def _read(self, number: int) -> None:
        partitions = self.plan.all_partitions()
        topic, partition = partitions[number % len(partitions)]
        proc = f"reader-{self._seed}-{number}"
        group = self.plan.group if number < len(partitions) else ""
        position, assignment = 0, 0
        with _Client(self._place) as client:
            while not self._stop.is_set():
                if not client.connect():
                    self._stop.wait(_RETRY_S)
                    continue
                try:
                    event, position = _poll(client, proc, topic, partition, position, 0.2)
                except ConnectionError:
                    continue
                of = {"group": group} if group else {}
                self._history.write(event | {"assignment": assignment} | of)
                self._seen[number] += len(event["seen"])
                if group and event["seen"]:
                    place = {"proc": proc, "topic": topic, "partition": partition, "group": group}
                    self._history.write_all(_commit(client, place, position))
                if position < 0 or (self.plan.rereads and event["seen"]):
                    position, assignment = 0, assignment + 1

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.stop()


class _Client:
    """A connection that reconnects after a failure."""

    def __init__(self, place: tuple[str, int], answer_s: float = ANSWER_S) -> None:
        self._address, self._port = place
        self._answer_s = answer_s
        self._wire: Wire | None = None

    def connect(self) -> bool:
        """Connect if necessary and return True on success."""
        if self._wire is None:
            try:
                self._wire = Wire(self._port, self._answer_s, address=self._address)
            except OSError:
                return False
        return True

    def exchange(self, request: bytes) -> Answer | None:
        """Send a request. Return None if the connection fails or times out before a full response."""
        if not self.connect():
            return None
        assert self._wire is not None
        try:
            answer = self._wire.answer() if self._wire.send(request) else None
        except OSError, AssertionError, ValueError:
            answer = None
        if answer is None or answer.headers.get("connection") == "close":
            self.close()
        return answer

    def close(self) -> None:
        """Close the connection. Idempotent."""
        if self._wire is not None:
            self._wire.close()
            self._wire = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def publish_request(
    topic: str,
    partition: int,
    msg_id: str,
    body: bytes,
    level: str,
    ttl_s: int = 0,
    *,
    is_keyed: bool = False,
) -> bytes:
    """Encode a publish. The id goes in a record header and optionally the idempotency key."""
    lines = [
        f"POST /v1/topics/{topic}/messages HTTP/1.1",
        "Host: localhost",
        "Content-Type: text/plain",
        f"Content-Length: {len(body)}",
        f"Sprawl-Partition: {partition}",
        f"Sprawl-Durability: {level}",
        f"Sprawl-Header-{ID_HEADER}: {msg_id}",
    ]
    if ttl_s:
        lines.append(f"Sprawl-TTL: {ttl_s}")
    if is_keyed:
        lines.append(f"Idempotency-Key: {msg_id}")
    return "\r\n".join([*lines, "", ""]).encode() + body


def batch_request(
    topic: str,
    partition: int,
    msg_ids: list[str],
    bodies: list[bytes],
    level: str,
    ttl_s: int = 0,
    *,
    is_keyed: bool = False,
) -> bytes:
    """Encode a batch publish."""
    messages = [
        {"payload": body.decode(), "headers": {ID_HEADER: msg_id}}
        | ({"ttl_s": ttl_s} if ttl_s else {})
        | ({"idempotency_key": msg_id} if is_keyed else {})
        for msg_id, body in zip(msg_ids, bodies, strict=True)
    ]
    content = json.dumps({"messages": messages}).encode()
    lines = [
        f"POST /v1/topics/{topic}/messages HTTP/1.1",
        "Host: localhost",
        "Content-Type: application/vnd.sprawl.messages+json",
        f"Content-Length: {len(content)}",
        f"Sprawl-Partition: {partition}",
        f"Sprawl-Durability: {level}",
    ]
    return "\r\n".join([*lines, "", ""]).encode() + content


def _body(msg_id: str, size: int, draw: random.Random) -> bytes:
    """Return a unique payload that starts with the id."""
    return f"{msg_id} {draw.getrandbits(4 * size):0{size}x}".encode()[:size]


def _receipts(answer: Answer | None, count: int) -> list[Event]:
    """Return the per-message results of a publish response."""
    if answer is None:
        return [{"outcome": outcome_of(None), "status": None}] * count
    outcome = outcome_of(answer.status)
    if outcome != "ok":
        return [{"outcome": outcome, "status": answer.status}] * count
    found = json.loads(answer.body)
    return [receipt_of(answer.status, one) for one in found.get("results", [found])]


def receipt_of(status: int, found: dict[str, Any]) -> Event:
    """Convert a receipt or its error to event fields."""
    if "offset" not in found:
        return {"outcome": outcome_of(found["status"]), "status": found["status"]}
    reached = found["durability"]["reached"]
    event: Event = {"outcome": "ok", "status": status, "message": found["id"]}
    if found.get("duplicate"):
        event["duplicate"] = True
    return event | {"offset": found["offset"], "reached": reached}


def _poll(
    client: _Client, proc: str, topic: str, partition: int, position: int, wait_s: float = 0
) -> tuple[Event, int]:
    """Read once and return the event and next offset (-1 if none). May raise ConnectionError."""
    target = f"/v1/topics/{topic}/messages?partition={partition}&from=offset:{position}"
    target += f"&limit={_READ_COUNT}&wait={wait_s}"
    begin = now()
    answer = client.exchange(f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    if answer is None or answer.status == 503:
        # 503 means that the data's tier is temporarily unreadable.
        raise ConnectionError(f"no answer to a read of {topic}/{partition}")
    event: Event = {
        "t_inv": begin,
        "t_ret": now(),
        "proc": proc,
        "op": "poll",
        "topic": topic,
        "partition": partition,
        "from": position,
        "status": answer.status,
        "seen": [],
        "up_to_date": False,
    }
    if answer.status == 404:
        # Treat a missing topic as empty. The checker decides whether that is data loss.
        return event | {"up_to_date": True}, position
    if answer.status == 416:
        # Data already read is gone. Restart, and let the checker decide whether that is allowed.
        return event, -1
    if answer.status == 410:
        earliest = int(_EARLIEST.search(json.loads(answer.body)["detail"])[1])  # type: ignore[index]
        return event | {"gaps": [[position, earliest, "retention"]]}, earliest
    assert answer.status == 200, f"{target}: {answer.status} {answer.body[:500]!r}"
    found = json.loads(answer.body)
    event["seen"] = [entry_of(message) for message in found["messages"]]
    event["gaps"] = [_gap(gap) for gap in found.get("gaps", ())]
    event["up_to_date"] = found["up_to_date"]
    ends = [entry[0] + 1 for entry in event["seen"]] + [gap[1] for gap in event["gaps"]]
    return event, max(ends, default=position)


def _add_runs(runs: list[list[int]], batches: bytes) -> None:
    """Append ``[first, end, epoch]`` for these batches, merging contiguous runs."""
    at = 0
    while at < len(batches):
        first, length, epoch, _, _, _, last_delta, *_ = HEADER.unpack_from(batches, at)
        at += _UNCOUNTED_BYTES + length
        end = first + last_delta + 1
        if runs and runs[-1][1:] == [first, epoch]:
            first, _, _ = runs.pop()
        runs.append([first, end, epoch])


def _commit(client: _Client, place: Event, offset: int) -> Iterator[Event]:
    """Fetch the committed offset, commit up to ``offset`` and record both."""
    topic, partition, group = place["topic"], place["partition"], place["group"]
    target = f"/offsets/{topic}/{group}?partition={partition}"
    asked = f"GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
    members = {"offset": offset, "partition": partition, "generation": _GENERATION}
    body = json.dumps(members).encode()
    lines = [f"PUT /offsets/{topic}/{group} HTTP/1.1", "Host: localhost"]
    lines += ["Content-Type: application/json", f"Content-Length: {len(body)}"]
    committing = "\r\n".join([*lines, "", ""]).encode() + body
    for op, request in (("committed", asked), ("commit", committing)):
        begin = now()
        answer = client.exchange(request)
        event = {**place, "op": op, "t_inv": begin, "t_ret": now(), "offset": offset}
        if answer is None or answer.status in (503, 504):
            yield event | {"outcome": "unknown"}
        elif answer.status == 404 and op == "committed":
            yield event | {"outcome": "ok", "offset": 0}
        else:
            assert answer.status == 200, f"{op}: {answer.status} {answer.body[:500]!r}"
            yield event | {"outcome": "ok", "offset": json.loads(answer.body)["committed_offset"]}


def entry_of(message: dict[str, Any]) -> list[Any]:
    """Convert a message to its history entry."""
    value = message.get("payload")
    content = value.encode() if value is not None else b64decode(message["base64"])
    msg_id = message.get("headers", {}).get(ID_HEADER, "")
    return [message["offset"], msg_id, content_hash(content), message.get("attempt", 1)]


def _gap(gap: dict[str, Any]) -> list[Any]:
    return [gap["from"], gap["to"], gap["reason"]]
