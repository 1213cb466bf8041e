"""A node whose topics expire, for the tests that change its clock."""

from collections.abc import Callable
from typing import Any

import httpx

from tests.faults.harness import Harness
from tests.support.polling import until

HOUR_S = 3_600
COUNT = 20
# Long enough for a heavily loaded machine.
PATIENCE_S = 60


class Node:
    """The harness's node with a topic of each kind, whose messages are on disk alone."""

    def __init__(self, harness: Harness, http: httpx.Client) -> None:
        self._node = harness.node
        self._draw = harness.draw
        self._http = http
        self._node.start()
        self.put("ttl", {"ttl_s": HOUR_S})
        self.put("retention", {"retention": {"age_s": HOUR_S}})

    def put(self, topic: str, config: dict[str, Any]) -> None:
        """Create a topic with ``_COUNT`` messages and evict them from memory."""
        self.ask("PUT", f"/v1/topics/{topic}", json=config)
        body = {"messages": [{"payload": str(number)} for number in range(COUNT)]}
        kind = {"content-type": "application/vnd.sprawl.messages+json"}
        self.ask("POST", f"/v1/topics/{topic}/messages", json=body, headers=kind)
        self.ask("POST", "/store/tiers", json={"topic": topic, "tier": "disk"})

    def restart(self) -> None:
        """Restart after a graceful shutdown or a kill."""
        if self._draw.random() < 0.5:
            assert self._node.stop() == 0
        else:
            self._node.kill()
        self._node.start()

    def ask(self, method: str, path: str, **more: Any) -> Any:
        response = self._http.request(method, path, **more)
        assert response.is_success, response.text
        return response.json()

    def held(self, topic: str) -> int:
        """Return the number of readable messages after retention and cleaning."""
        self.ask("POST", "/store/compact")
        count, begin, is_at_end = 0, "earliest", False
        while not is_at_end:
            # A read that scans for over a second returns its current position.
            found = self.ask("GET", f"/v1/topics/{topic}/messages?from={begin}")
            count += len(found["messages"])
            begin, is_at_end = f"cursor:{found['cursor']}", found["up_to_date"]
        return count

    def clock(self) -> dict[str, Any]:
        found: dict[str, Any] = self.ask("GET", "/v1/node")["clock"]
        return found

    def wait(self, condition: Callable[[], bool]) -> None:
        until(condition, self.clock, timeout_s=PATIENCE_S, interval_s=0.1)
