"""The HTTP client of one user."""

from dataclasses import dataclass, field
from typing import Any

import httpx

from tests.accounting.announced import Announcements
from tests.accounting.deployment import Deployment
from tests.accounting.model import Model, Violation
from tests.accounting.scheduler import Scheduler
from tests.support.nodes.process import NodeProcess


@dataclass(frozen=True)
class Client:
    """Sends requests like ``Deployment``, but lets overlapping operations run before each one.

    Attributes:
        token: Replaces the deployment's token.
        node: Gets every request. It is a restored node outside the cluster.
        allows_gaps: Whether a read may report gaps, as after a restore from the bucket.
        announcements: Compares the effects in each response with the changes of ``models``.
    """

    deployment: Deployment
    scheduler: Scheduler
    token: str | None = None
    node: NodeProcess | None = None
    allows_gaps: bool = False
    announcements: Announcements = field(default_factory=Announcements)
    models: list[Model] = field(default_factory=list)

    @property
    def was_retried(self) -> bool:
        return self.deployment.was_retried

    def epoch(self) -> int:
        return 0 if self.node else self.deployment.epoch()

    def call(self, method: str, path: str, body: object = None, **options: Any) -> Any:
        self.scheduler.pause()
        if method == "DELETE":
            options["headers"] = {"Prefer": "return=representation"} | options.get("headers", {})
        found = self.deployment.call(method, path, body, **self._complete(options))
        if isinstance(found, dict) and found.get("dry_run") is False:
            request, is_complete = f"{method} {path} {body}", not self.was_retried
            self.announcements.record(
                request, found["effects"], self.models, is_complete=is_complete
            )
        return found

    def request(self, method: str, path: str, **options: Any) -> httpx.Response:
        self.scheduler.pause()
        return self.deployment.request(method, path, **self._complete(options))

    def read_all(self, path: str) -> list[dict[str, Any]]:
        """Return the messages of a topic or a dead-letter listing."""
        messages, start, restarts_left = [], "earliest", 10
        while True:
            response = self.request("GET", path, params={"from": start})
            if response.status_code == 410 and restarts_left:
                # Retention or a purge overtook the read.
                messages, start, restarts_left = [], "earliest", restarts_left - 1
                continue
            if response.is_error:
                raise Violation(f"GET {path} failed: {response.text}")
            page = response.json()
            if page.get("gaps") and not self.allows_gaps:
                raise Violation(f"{path} reports gaps: {page['gaps']}", "G3")
            messages += page["messages"]
            if page["up_to_date"]:
                return messages
            start = f"cursor:{page['cursor']}"

    def _complete(self, options: dict[str, Any]) -> dict[str, Any]:
        headers = {"Authorization": f"Bearer {self.token}"} if self.token else {}
        return {"node": self.node} | options | {"headers": headers | options.get("headers", {})}
