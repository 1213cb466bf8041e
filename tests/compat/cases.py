"""The frozen deployments, and the requests that the generator and the tests share."""

from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import httpx

from tests.support.api.calls import retry_unavailable
from tests.support.cloud.queries import settings_of
from tests.support.ports import free_port

FROZEN = Path(__file__).with_name("frozen")
RELEASES = {
    "0.1.0": "7a31de9f",
    "0.2.0": "2f444edf",
    "0.3.0": "b15e5b0a",
    "0.4.0": "35acd953",
    "0.5.0": "65fdc33f",
    "0.6.0": "9502dcbf",
    "0.7.0": "a16181d2",
}
"""The git revision of each release."""
DEADLINE_S = 3_600
"""The length of the frozen delays, retry waits, schedule intervals and transaction timeouts."""


@dataclass(frozen=True)
class Case:
    """One deployment. The generator verifies ``log_format`` and, for 0.1.0, the feature ``level``."""

    name: str
    nodes: int
    log_format: int
    level: int = 1
    killed: bool = False
    cloud: bool = False
    diskless: bool = False
    hook: str = ""
    backup: bool = False
    processes: int = 1
    release: str = "0.1.0"

    @property
    def id(self):
        return f"{self.release}/{self.name}"

    @property
    def archive(self):
        return FROZEN / f"{self.id}.tar.xz"

    @property
    def has_deadlines(self):
        """Whether the case has the state of ``jobs.py`` and ``transactions.py``."""
        is_small = self.processes > 1 or self.hook == "finalization"
        return self.release not in ("0.1.0", "0.2.0") and not is_small

    @property
    def has_queues(self):
        """Whether the case has the state of ``queues.py``."""
        return self.has_deadlines and self.release != "0.3.0"

    @property
    def has_users(self):
        """Whether the case has the state of ``users.py``, ``mirrors.py`` and ``time_index.py``.

        Its bucket, if any, is merged, and its backup is incremental.
        """
        return self.has_queues and self.release != "0.4.0"

    @property
    def has_job_lifecycle(self):
        """Whether the case has the state of feature level 13.

        That is a paused schedule, and the state of ``history.py``, ``job_batches.py``,
        ``job_controls.py`` and ``sqs_queues.py``.
        """
        is_recent = self.has_users and self.release not in ("0.5.0", "0.6.0")
        return is_recent and self.id != "0.7.0/3-unfinalized"

    def settings(self, folder):
        settings = {"SPRAWL_ENABLE_AI": "false", "SPRAWL_ADVERTISE_ADDR": "127.0.0.1"}
        # A diskless node discards its log after a reboot, so all runs report the same boot id.
        settings["COMPAT_BOOT_ID"] = "frozen"
        if self.release != "0.1.0":
            settings["SPRAWL_KAFKA_PORT"] = str(free_port(self.processes))
        if self.processes > 1:
            settings["SPRAWL_PROCESSES"] = str(self.processes)
        if self.has_users:
            settings["SPRAWL_CLUSTER_SECRET"] = "s" * 32
            # The release stored its users, and then restarted without an auth file.
            settings["SPRAWL_DISABLE_AUTHENTICATION"] = "true"
        if self.has_job_lifecycle:
            settings["SPRAWL_SQS_PORT"] = str(free_port())
        if self.diskless:
            settings["SPRAWL_STORAGE_DISK_ENABLED"] = "false"
        return settings | (settings_of(folder / "objects") if self.cloud else {})


CASES = (
    Case("1-clean", 1, 5),
    Case("1-killed", 1, 5, killed=True),
    Case("1-killed-format-2", 1, 2, killed=True, hook="unslotted"),
    Case("1-clean-format-3", 1, 3, hook="unslotted"),
    Case("1-cloud", 1, 5, cloud=True),
    Case("1-mid-upload", 1, 5, killed=True, cloud=True, hook="mid-upload"),
    Case("2-clean", 2, 5),
    Case("2-killed-format-4", 2, 4, killed=True, hook="unsharded"),
    Case("3-cloud", 3, 5, cloud=True),
    Case("3-killed-quorum", 3, 5, level=3, killed=True),
    Case("3-mid-upload", 3, 5, killed=True, cloud=True, hook="mid-upload"),
    Case("5-diskless", 5, 5, level=2, diskless=True),
    Case("5-pruned", 5, 5, level=7),
    Case("5-mid-prune", 5, 5, level=7, killed=True, hook="mid-prune"),
    Case("1-clean", 1, 6, backup=True, release="0.2.0"),
    Case("1-killed", 1, 6, killed=True, release="0.2.0"),
    Case("1-mid-compaction", 1, 6, killed=True, hook="compaction", release="0.2.0"),
    Case("1-cloud", 1, 6, cloud=True, release="0.2.0"),
    Case(
        "1-cloud-mid-compaction", 1, 6, killed=True, cloud=True, hook="compaction", release="0.2.0"
    ),
    Case("3-killed", 3, 6, killed=True, release="0.2.0"),
    Case("3-quarantined", 3, 6, killed=True, hook="quarantine", release="0.2.0"),
    Case("4-clean", 4, 6, release="0.2.0"),
    Case("4-killed-floors", 4, 6, killed=True, hook="floors", release="0.2.0"),
    Case("4-mid-compaction", 4, 6, killed=True, hook="compaction", release="0.2.0"),
    Case("4-cloud", 4, 6, cloud=True, backup=True, release="0.2.0"),
    Case("1-clean-cloud", 1, 7, cloud=True, release="0.3.0"),
    Case("1-killed", 1, 7, killed=True, release="0.3.0"),
    Case("4-clean-cloud", 4, 7, cloud=True, backup=True, release="0.3.0"),
    Case("4-killed", 4, 7, killed=True, release="0.3.0"),
    Case("1-clean-cloud", 1, 7, cloud=True, release="0.4.0"),
    Case("1-killed", 1, 7, killed=True, release="0.4.0"),
    Case("4-clean-cloud", 4, 7, cloud=True, backup=True, release="0.4.0"),
    Case("4-killed", 4, 7, killed=True, release="0.4.0"),
    Case("1-clean-cloud", 1, 8, cloud=True, release="0.5.0"),
    Case("1-killed", 1, 8, killed=True, release="0.5.0"),
    Case("4-clean-cloud", 4, 8, cloud=True, backup=True, release="0.5.0"),
    Case("4-killed", 4, 8, killed=True, release="0.5.0"),
    Case("1-clean-cloud", 1, 8, cloud=True, backup=True, release="0.6.0"),
    Case("1-killed", 1, 8, killed=True, release="0.6.0"),
    Case("1-two-processes", 1, 8, processes=2, release="0.6.0"),
    Case("3-unfinalized", 3, 8, cloud=True, backup=True, hook="unfinalized", release="0.6.0"),
    Case("3-mid-finalization", 3, 8, killed=True, hook="finalization", release="0.6.0"),
    Case("4-clean-cloud", 4, 8, cloud=True, backup=True, release="0.6.0"),
    Case("4-killed", 4, 8, killed=True, release="0.6.0"),
    Case("1-clean-cloud", 1, 8, cloud=True, backup=True, release="0.7.0"),
    Case("1-killed", 1, 8, killed=True, release="0.7.0"),
    Case("3-unfinalized", 3, 8, hook="unfinalized", release="0.7.0"),
    Case("4-clean-cloud", 4, 8, cloud=True, backup=True, release="0.7.0"),
    Case("4-killed", 4, 8, killed=True, release="0.7.0"),
)


JOURNAL_DIGESTS = FROZEN / "0.7.0/journals.json"
"""The state that 0.7.0 computes from each Raft journal, by case and directory."""
OUTBOX = FROZEN / "0.7.0/outbox.tar.xz"
"""A SQLite database, a dump of a PostgreSQL database, and the node of their relays."""
LARGE_LOG = FROZEN / "0.2.0/large-log.tar.xz"
"""A killed node with several windows, entries that span fragments, and commits in its journal."""


def large_log_payloads():
    """Return the messages of the topic ``large`` in ``LARGE_LOG``."""
    sizes = [300_000, 100, 70_000, 2_000, 130_000] * 22 + [100] * 3
    return [f"<{number:03}>" * (size // 5) for number, size in enumerate(sizes)]


def call(node, method, path, body=None, **options):
    """Send a request, retrying on 503, and return the JSON body of the successful response."""
    response = retry_unavailable(
        lambda: httpx.request(method, node.url + path, json=body, timeout=60, **options)
    )
    assert response.is_success, f"{method} {path}: {response.text}"
    return response.json() if response.content else None


def is_formed(node, hosts):
    """Return whether a cluster has its members and voters, and every slot has all its replicas."""
    count = hosts * int(node.settings.get("SPRAWL_PROCESSES", "1"))
    # A joining node restarts itself after it has copied the log.
    with suppress(httpx.TransportError):
        members = call(node, "GET", "/v1/cluster")["members"]
        is_complete = sum(member["replicas"] for member in members) == 4096 * min(hosts, 3)
        voters = sum(member["voter"] for member in members)
        return is_complete and len(members) == count and voters == (3 if count == 4 else count)
    return False


def local_messages(node):
    """Return the number of messages in the node's own copies of slots."""
    return sum(tier["messages"] for tier in call(node, "GET", "/v1/tiers")["tiers"])


def read(node, topic, start="earliest", *, allow_gaps=False):
    """Read a topic to its end. Return its messages in partition order and the last cursor."""
    messages = []
    while True:
        page = call(node, "GET", f"/v1/topics/{topic}/messages", params={"from": start})
        assert allow_gaps or not page.get("gaps"), page["gaps"]
        messages += page["messages"]
        start = f"cursor:{page['cursor']}"
        if page["up_to_date"]:
            return sorted(messages, key=lambda message: message["partition"]), start


def pull(node, count, subscription="work"):
    """Lease exactly ``count`` messages."""
    messages = []
    while len(messages) < count:
        body = {"max": count - len(messages), "wait_s": 30}
        batch = call(node, "POST", f"/v1/subscriptions/{subscription}:pull", body)["messages"]
        assert batch, f"only {len(messages)} of {count} messages were delivered"
        messages += batch
    return messages


def enqueue(node, topic, payload, **fields):
    """Publish a job with the fields of a JSON message, and return its id."""
    path, headers = f"/v1/topics/{topic}/messages", {"Content-Type": "application/x-ndjson"}
    return call(node, "POST", path, {"payload": payload, **fields}, headers=headers)["id"]


def settle(node, subscription, verb, messages, **fields):
    body = {"ack_ids": [message["ack_id"] for message in messages], **fields}
    results = call(node, "POST", f"/v1/subscriptions/{subscription}:{verb}", body)["results"]
    assert results == ["ok"] * len(messages)


def run_jobs(node, subscription, count):
    """Lease and acknowledge ``count`` jobs, and return their sorted payloads."""
    messages = pull(node, count, subscription)
    settle(node, subscription, "ack", messages)
    return sorted(message["payload"] for message in messages)


def assert_nothing_is_due(node, subscription):
    path = f"/v1/subscriptions/{subscription}:pull"
    assert call(node, "POST", path, {"wait_s": 1})["messages"] == []
