"""The nodes under test, and an HTTP client that retries across restarts and elections."""

import random
import time
from pathlib import Path
from typing import Any

import httpx

from tests.accounting.model import Violation
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.security.users import Admin

DEADLINE_S = 90


class Deployment:
    """One node or a sharded cluster. ``bucket`` is the directory of the cloud tier, if any.

    With an ``admin``, the nodes require authentication.
    """

    def __init__(
        self,
        nodes: Nodes,
        count: int,
        bucket: Path | None,
        seed: int,
        program: str | None = None,
        *,
        admin: Admin | None = None,
    ) -> None:
        settings = {"SPRAWL_ENABLE_AI": "false"}
        if bucket is not None:
            settings |= {
                "SPRAWL_STORAGE_CLOUD_ENABLED": "true",
                "SPRAWL_S3_ENDPOINT": f"file://{bucket}",
            }
        self.admin = admin
        self._admin_headers = {}
        if admin is not None:
            settings |= {"SPRAWL_AUTH_FILE": str(admin.file), "SPRAWL_CLUSTER_SECRET": "s" * 32}
            self._admin_headers = {"Authorization": f"Bearer {admin.token}"}
        self._factory, self._settings = nodes, settings
        self.bucket = bucket
        self.has_bucket = bucket is not None
        self.is_cluster = count > 1
        default = "merging" if self.has_bucket else "sprawl"
        if self.is_cluster:
            # A cluster keeps its local data for ten minutes before it compacts or drops it. The
            # variant "compacting" does not wait.
            program = program or ("compacting" if seed % 4 >= 2 else default)
            self.nodes = start_sharded(
                nodes, count, program, headers=self._admin_headers, **settings
            )
        else:
            self.nodes = [node := nodes.make("n0", **settings)]
            node.program = program or default
            node.start()
        self.stopped: list[NodeProcess] = []
        self.has_job_state = True
        """Whether all nodes have feature level 12. If not, they behave like version 0.5.0."""
        self.was_retried = False
        """Whether an earlier attempt of the last request may have taken effect."""
        # Polling uses a varying number of requests, which must not disturb the choice of steps.
        self._random = random.Random(seed)
        self._http = httpx.Client(timeout=DEADLINE_S, headers=self._admin_headers)

    @property
    def running(self) -> list[NodeProcess]:
        return [node for node in self.nodes if node not in self.stopped]

    def close(self) -> None:
        self._http.close()

    def use_token(self, token: str) -> None:
        """Send all later HTTP requests with this token."""
        self._http.headers["Authorization"] = f"Bearer {token}"

    def make_separate_node(self, name: str) -> NodeProcess:
        """Return a stopped node with the same settings, outside the cluster."""
        return self._factory.make(name, **self._settings)

    def stop(self, node: NodeProcess, *, is_graceful: bool) -> None:
        if not is_graceful:
            node.kill()
        elif status := node.stop():
            raise Violation(f"{node.name} exited with status {status} after SIGTERM")
        self.stopped.append(node)

    def start_stopped(self) -> None:
        """Start the stopped nodes, and wait until they have their slots back."""
        if self.is_cluster:
            for node in self.stopped:
                node.spawn()
            until_settled(self.nodes, self._admin_headers)
        elif self.stopped:
            self.nodes[0].start()
        self.stopped.clear()

    def epoch(self) -> int:
        """Return a number that changes with every election, including unplanned ones."""
        if not self.is_cluster:
            return 0
        return max(self.call("GET", "/v1/cluster", node=node)["epoch"] for node in self.running)

    def call(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        if_repeated: tuple[int, ...] = (),
        **options: Any,
    ) -> Any:
        """Send a valid request, which must succeed, and return the JSON body.

        ``if_repeated`` lists the error statuses that mean that an earlier attempt succeeded.
        """
        response = self.request(method, path, json=body, **options)
        if response.is_error and not (self.was_retried and response.status_code in if_repeated):
            raise Violation(f"{method} {path} {body or ''} failed: {response.text}")
        return response.json() if response.content else None

    def request(
        self, method: str, path: str, node: NodeProcess | None = None, **options: Any
    ) -> httpx.Response:
        """Send a request to ``node`` or a random one, and retry while it is unavailable."""
        self.was_retried = False
        deadline_s = time.monotonic() + DEADLINE_S
        while True:
            target = node or self._random.choice(self.running)
            try:
                response = self._http.request(method, target.url + path, **options)
            except httpx.TransportError as error:
                if not target.is_running():
                    raise Violation(f"{target.name} exited unexpectedly") from error
                self.was_retried, problem = True, repr(error)
            else:
                if response.status_code not in {503, 504}:
                    return response
                self.was_retried |= response.status_code == 504
                problem = response.text
            if time.monotonic() > deadline_s:
                raise Violation(f"{method} {path} kept failing for {DEADLINE_S} s: {problem}")
            time.sleep(0.2)

    def read_all(self, path: str) -> list[dict[str, Any]]:
        """Return the messages of a topic or a dead-letter listing. No gap is expected."""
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
            if page.get("gaps"):
                raise Violation(f"{path} reports gaps: {page['gaps']}")
            messages += page["messages"]
            if page["up_to_date"]:
                return messages
            start = f"cursor:{page['cursor']}"
