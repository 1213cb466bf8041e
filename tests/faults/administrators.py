"""Clients that create, update, delete and read shared topics and groups through all nodes.

They also read the slot table, and record events for ``administration``. Every put of an object has
a unique value. Clients switch to a new object after a bounded number of operations and unknown
outcomes, which keeps the linearizability search short.
"""

import random
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any, Final

import httpx

from tests.faults.history import Content, Event, History, now, outcome_of
from tests.support.system.namespaces import Space

_CLIENTS_OF_NODE: Final = 2
_PAUSE_S_MAX: Final = 0.2
# Longer than a failover, so that responses from a deposed leader are recorded.
_ANSWER_S: Final = 5
_RETRY_S: Final = 0.05
_OPERATIONS_MAX: Final = 200
_UNKNOWN_MAX: Final = 4
_VERBS: Final = ("put", "put", "put", "put", "delete", "delete", "get")
_TABLE_SHARE: Final = 0.1
_PATHS: Final = {"topic": "/v1/topics", "group": "/consumer-groups"}
_MEMBERS: Final = ("ttl_s", "dedup_window_s")
# Greater than both defaults.
_VALUES_FROM: Final = 1_000


@dataclass(slots=True)
class _Object:
    """A topic or group with its operation counts."""

    kind: str
    name: str
    operations_count: int = 0
    unknown_count: int = 0


class Administrators:
    """Admin clients that run until ``stop``. Groups use ``topic``; table reads record ``slots``."""

    def __init__(
        self,
        nodes: Sequence[tuple[Space, int]],
        history: History,
        seed: int,
        topic: str,
        slots: Sequence[int],
    ) -> None:
        self._history: Final = history
        self._topic: Final = topic
        self._slots: Final = slots
        self._objects: Final[list[_Object]] = []
        self._current: Final[dict[str, _Object]] = {}
        self._lock: Final = threading.Lock()
        self._stop: Final = threading.Event()
        places = list(nodes) * _CLIENTS_OF_NODE
        threads = ThreadPoolExecutor(len(places), "administrator")
        self._clients: Final[list[Future[None]]] = [
            threads.submit(self._work, space, port, random.Random(f"{seed}-{number}"))
            for number, (space, port) in enumerate(places)
        ]
        threads.shutdown(wait=False)

    def stop(self) -> None:
        """Stop all clients and re-raise any client's exception."""
        self._stop.set()
        for client in self._clients:
            client.result()

    def abandon(self) -> None:
        """Signal all clients to stop without waiting. Used after a test failure."""
        self._stop.set()

    def final_read(self, url: str, patience_s: float) -> None:
        """Read every object ever used, retrying until the timeout."""
        with httpx.Client(base_url=url, timeout=_ANSWER_S) as http:
            for target in self._objects:
                end_s = time.monotonic() + patience_s
                while (event := self._ask(http, target, "get"))["outcome"] != "ok":
                    assert time.monotonic() < end_s, f"no answer: {event}"
                    time.sleep(_RETRY_S)
                self._history.write(event | {"final": True})

    def _work(self, space: Space, port: int, draw: random.Random) -> None:
        # Only local clients may delete a topic.
        space.enter()
        with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=_ANSWER_S) as http:
            while not self._stop.wait(draw.uniform(0, _PAUSE_S_MAX)):
                if draw.random() < _TABLE_SHARE:
                    self._look_at_table(http)
                    continue
                target, value = self._next(draw.choice(list(_PATHS)))
                member = draw.randrange(len(_MEMBERS)) if target.kind == "topic" else 0
                event = self._ask(http, target, draw.choice(_VERBS), member, value)
                with self._lock:
                    target.unknown_count += event["outcome"] == "unknown"
                self._history.write(event)

    def _next(self, kind: str) -> tuple[_Object, int]:
        """Return the current object and an unused value for it."""
        with self._lock:
            target = self._current.get(kind)
            if (
                target is None
                or target.operations_count >= _OPERATIONS_MAX
                or target.unknown_count >= _UNKNOWN_MAX
            ):
                target = self._current[kind] = _Object(kind, f"changed-{len(self._objects)}")
                self._objects.append(target)
            target.operations_count += 1
            return target, _VALUES_FROM + target.operations_count

    def _ask(
        self, http: httpx.Client, target: _Object, verb: str, member: int = 0, value: int = 0
    ) -> Event:
        event: Event = {"op": "object", "kind": target.kind, "name": target.name, "verb": verb}
        body: dict[str, object] | None = None
        if verb == "put":
            event |= {"member": member, "value": value}
            group = {"topics": [self._topic], "metadata": value}
            body = dict(group) if target.kind == "group" else {_MEMBERS[member]: value}
        event |= {"node": str(http.base_url), "t_inv": now()}
        try:
            response = http.request(verb, f"{_PATHS[target.kind]}/{target.name}", json=body)
        except httpx.ConnectError:
            return event | {"t_ret": now(), "outcome": "fail"}
        except httpx.TransportError:
            return event | {"t_ret": now(), "outcome": "unknown"}
        status = response.status_code
        event |= {"t_ret": now(), "status": status}
        if status == 404 and verb != "put":
            return event | {"outcome": "ok"}
        if not response.is_success:
            assert status in (503, 504), f"{event}: {response.text}"
            return event | {"outcome": outcome_of(status)}
        observed = None if verb == "delete" else _content(target.kind, response.json())
        return event | {"outcome": "ok", "was_there": status != 201, "observed": observed}

    def _look_at_table(self, http: httpx.Client) -> None:
        try:
            table = http.get("/v1/slots").json()
        except httpx.TransportError:
            # The node is down, so there is nothing to record.
            return
        slots = [
            (slot, row["epoch"], row["leader"])
            for slot in self._slots
            for row in table["slots"]
            if row["start"] <= slot < row["end"]
        ]
        node = str(http.base_url)
        self._history.write({"op": "table", "node": node, "epoch": table["epoch"], "slots": slots})


def _content(kind: str, found: dict[str, Any]) -> Content:
    if kind == "group":
        return found["metadata"], found["generation"]
    return found["config"][_MEMBERS[0]], found["config"][_MEMBERS[1]]
