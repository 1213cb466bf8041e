"""The nodes under test, and an HTTP client that retries across restarts and elections.

The nodes are processes (``Nodes``) or run in a simulation (``SimulatedNodes``).
"""

import random
import shutil
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import httpx

from tests.accounting.model import Violation
from tests.support.api import transactions
from tests.support.cloud.merging import merge_segments
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import start_sharded, until_settled
from tests.support.nodes.sprawlctl import run_ctl
from tests.support.nodes.variants.merging import STEPS
from tests.support.security.users import Admin

DEADLINE_S = 90
# Simulated nodes merge in the background. This is long enough for a pass.
_MERGE_PASS_S = 4


class Deployment:
    """One node or a sharded cluster. ``bucket`` is the directory of the cloud tier, if any.

    With an ``admin``, the nodes require authentication. ``settings`` are further variables.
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
        settings: Mapping[str, str] | None = None,
    ) -> None:
        self.is_simulated: bool = getattr(nodes, "is_simulated", False)
        settings = {"SPRAWL_ENABLE_AI": "false", **(settings or {})}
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
        self.isolated: list[NodeProcess] = []
        self._doomed: list[NodeProcess] = []
        self._added_count = 0
        self.was_retried = False
        """Whether an earlier attempt of the last request may have taken effect."""
        # Polling uses a varying number of requests, which must not disturb the choice of steps.
        self._random = random.Random(seed)
        self._http = httpx.Client(timeout=DEADLINE_S, headers=self._admin_headers)

    @property
    def running(self) -> list[NodeProcess]:
        """The nodes that are neither stopped nor isolated."""
        return [node for node in self.nodes if node not in self.stopped + self.isolated]

    def close(self) -> None:
        self._http.close()

    def use_token(self, token: str) -> None:
        """Send all later HTTP requests with this token."""
        self._http.headers["Authorization"] = f"Bearer {token}"

    def make_separate_node(self, name: str) -> NodeProcess:
        """Return a stopped node with the same settings, outside the cluster."""
        return self._factory.make(name, **self._settings)

    def restore(self, name: str, *words: object) -> None:
        """Replace all nodes with a single one, which the ``sprawlctl`` command ``words`` restores."""
        for node in self.nodes:
            node.kill()
        node = self.make_separate_node(name)
        options = ["--take-over", "--path", node.directory, "--bindPort", node.bind_port]
        if endpoint := node.settings.get("SPRAWL_S3_ENDPOINT"):
            options += ["--s3-endpoint", endpoint]
        self.sprawlctl(*words, *options)
        node.start()
        self.nodes[:], self.stopped[:], self.is_cluster = [node], [], False

    def stop(self, node: NodeProcess, *, is_graceful: bool) -> None:
        if not is_graceful or node in self._doomed:
            self._doomed = [one for one in self._doomed if one is not node]
            node.kill()
        elif status := node.stop():
            raise Violation(f"{node.name} exited with status {status} after SIGTERM")
        if node not in self.stopped:
            self.stopped.append(node)

    def start_stopped(self) -> None:
        """Start the stopped nodes, heal any partition, and wait until all have their slots back."""
        for node in list(self._doomed):
            self.stop(node, is_graceful=False)
        if self.isolated:
            self._factory.network.heal()
            self.isolated.clear()
        if self.is_cluster:
            for node in self.stopped:
                node.spawn()
            until_settled(self.nodes, self._admin_headers)
        elif self.stopped:
            self.nodes[0].start()
        self.stopped.clear()

    def add_node(self, name: str = "") -> NodeProcess:
        """Start an empty node that joins the running ones, without waiting for it.

        ``name`` is the id of a node that was removed, whose directory is then deleted.
        """
        self._added_count += 1
        name = name or f"added{self._added_count}"
        node = self._factory.make(name, *self.running, **self._settings)
        shutil.rmtree(node.directory, ignore_errors=True)
        node.program = self.nodes[0].program
        node.spawn()
        self.nodes.append(node)
        self.is_cluster = True
        return node

    def wait_until_settled(self) -> None:
        """Wait until exactly ``nodes`` store slots. None of them may be stopped or isolated."""
        until_settled(self.nodes, self._admin_headers)

    def sprawlctl(self, *words: object, status: int = 0) -> CompletedProcess[str]:
        """Run a command, which must exit with ``status``."""
        done = self._factory.run_ctl(*words) if self.is_simulated else run_ctl(*words)
        if done.returncode != status or "Traceback" in done.stderr:
            raise Violation(f"sprawlctl {words} exited with {done.returncode}: {done.stderr}")
        return done

    def send_together(
        self,
        node: NodeProcess,
        drafts: Sequence[tuple[Sequence[Any], str | None]],
        token: str | None = None,
    ) -> list[httpx.Response]:
        """Send transactions as (messages, key), which the node reads in one loop iteration."""
        if not self.is_simulated:
            return transactions.send_together(node, drafts, token)
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        return node.send_together(
            httpx.Request(
                "POST",
                f"{node.url}/v1/transactions",
                json={"messages": messages},
                headers=headers | ({"Idempotency-Key": key} if key else {}),
            )
            for messages, key in drafts
        )

    def merge_segments(self, *, interrupt: bool = False) -> None:
        """Let the coordinator merge segments. With ``interrupt``, kill it at a random step."""
        if not self.is_simulated:
            step = self._random.choice(list(STEPS)) if interrupt else ""
            coordinator = merge_segments(self.running, step)
            if interrupt:
                self.stop(coordinator, is_graceful=False)
            return
        victim, running = self._random.choice(self.running), self.running
        for node in running if interrupt else ():
            node.kill_after_worker_request("merge.write", self._random.randrange(150))
        self._factory.scheduler.run(_MERGE_PASS_S, lambda: not all(n.is_running() for n in running))
        if interrupt:
            for node in running:
                node.cancel_kill()
            victim = next((node for node in running if not node.is_running()), victim)
            self.stop(victim, is_graceful=False)

    def set_bucket_error_rate(self, rate: float) -> None:
        """Fail this fraction of the requests to a simulated bucket, and truncate as many uploads."""
        if self.is_simulated:
            self._factory.buckets.error_rate = self._factory.buckets.truncation_rate = rate

    # --- Faults that need the simulation ---

    @property
    def buckets(self) -> Any:
        """The simulation's ``Buckets``, which archive objects and deny writes."""
        return self._factory.buckets

    def isolate(self, node: NodeProcess) -> None:
        """Partition a node from its peers. It is not in ``running`` until ``heal``."""
        self._factory.network.isolated.add(node.name)
        self.isolated.append(node)

    def heal(self) -> None:
        """End the partition. If no node is stopped, wait until the cluster has settled."""
        self._factory.network.heal()
        self.isolated.clear()
        if not self.stopped and not self._doomed:
            self.wait_until_settled()

    def set_clock_offset(self, node: NodeProcess, offset_s: float) -> None:
        """Step a node's wall clock to this far ahead of the true time."""
        node.set_clock_offset(offset_s)

    def kill_later(self, node: NodeProcess, events_count: int) -> None:
        """Kill a node after that many of its events. Call ``await_kills`` before the next check.

        A request that finds it dead moves it to ``stopped``, or restarts it if it was the last.
        """
        node.kill_after(events_count)
        self._doomed.append(node)

    def await_kills(self) -> None:
        """Complete the kills of ``kill_later``."""
        while self._doomed:
            self._factory.scheduler.run(0.5, lambda: not self._doomed[0].is_running())
            self._record_kill(self._doomed[0])

    def _record_kill(self, node: NodeProcess) -> None:
        self.stop(node, is_graceful=False)
        if not self.running:
            self.start_stopped()

    # --- Requests ---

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
                if target in self._doomed and not target.is_running():
                    self._record_kill(target)
                    node = node if node in self.running else None
                elif not target.is_running():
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

    def try_once(
        self, method: str, path: str, node: NodeProcess, timeout_s: float, **options: Any
    ) -> httpx.Response | None:
        """Send a request without retries. Return None if no response arrives in time."""
        try:
            return self._http.request(method, node.url + path, timeout=timeout_s, **options)
        except httpx.TransportError:
            return None

    def read_all(self, path: str, **options: Any) -> list[dict[str, Any]]:
        """Return the messages of a topic or a dead-letter listing. No gap is expected."""
        messages, start, restarts_left = [], "earliest", 10
        while True:
            response = self.request("GET", path, params={"from": start}, **options)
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
