"""Take every table of ``SlotState`` through each event that reloads or copies a slot."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from sprawl.client.replies import ReplyAddress
from sprawl.delivery.groups.table import Groups
from sprawl.delivery.job_batches import JobBatchStore
from sprawl.delivery.reply_records import ReplyRecords
from sprawl.delivery.schedules.table import ScheduleTable
from sprawl.delivery.state.mirrors import MirrorRecords
from sprawl.delivery.state.users import UserTable
from sprawl.delivery.subscriptions.key_overrides import KeyOverrides
from sprawl.delivery.subscriptions.loader import SubscriptionLoader
from sprawl.delivery.transactions.table import TransactionTable
from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNodes
from tests.support.security.users import Admin

IsKept = Callable[[], bool]


class Case(NamedTuple):
    """``write`` stores state with a name, which is also that of a topic with two messages.

    ``lost_in`` lists the events that are meant to remove it.
    """

    write: Callable[[Deployment, str], IsKept]
    lost_in: tuple[str, ...] = ()


def _write_offset(deployment: Deployment, name: str) -> IsKept:
    path, body = f"/v1/consumer-groups/{name}/offsets:reset", {"topic": name, "to": "offset:1"}
    deployment.call("POST", path, body)

    def is_kept() -> bool:
        (found,) = deployment.call("POST", f"{path}?dry_run=true", body)["offsets"]
        return found.get("previous_offset") == 1

    return is_kept


def _write_schedule(deployment: Deployment, name: str) -> IsKept:
    path = f"/v1/schedules/{name}"
    deployment.call("PUT", path, {"topic": name, "every_s": 86_400})
    deployment.call("POST", f"{path}:pause", {})
    return lambda: deployment.request("GET", path).json().get("paused") is True


def _write_reply(deployment: Deployment, name: str) -> IsKept:
    path, address = f"/v1/topics/{name}/replies", ReplyAddress(name)
    deployment.call("PUT", f"{path}/{address.header.rpartition('/')[2]}", {"json": name})
    body = {"secret": address.secret, "wait_s": 1}
    return lambda: deployment.call("POST", f"{path}:receive", body) == {"reply": {"json": name}}


def _write_user(deployment: Deployment, name: str) -> IsKept:
    deployment.call("POST", "/v1/users", {"name": name})
    return lambda: deployment.request("GET", f"/v1/users/{name}").is_success


def _write_copied_acl(deployment: Deployment, name: str) -> IsKept:
    path = "/v1/mirrors:acls"
    deployment.call("POST", path, {"cluster_id": name, "add": ["0" * 32]})
    return lambda: any(one["cluster_id"] == name for one in deployment.call("GET", path)["acls"])


def _write_transaction(deployment: Deployment, name: str) -> IsKept:
    def commit() -> object:
        body = {"messages": [{"topic": f"{name}.{side}", "payload": "m"} for side in "ab"]}
        found = deployment.call("POST", "/v1/transactions", body, headers={"Idempotency-Key": name})
        return [one["id"] for one in found["results"]]

    receipts = commit()
    return lambda: commit() == receipts


def _write_job_batch(deployment: Deployment, name: str) -> IsKept:
    path, topic = f"/v1/job-batches/{name}", f"{name}.members"
    deployment.call("PUT", f"/v1/subscriptions/{topic}", {"topics": [topic]})
    deployment.call(
        "PUT", path, {"subscription": topic, "jobs": [{"topic": topic, "payload": "m"}]}
    )
    return lambda: deployment.request("GET", path).is_success


def _write_progress(deployment: Deployment, name: str) -> IsKept:
    path = f"/v1/subscriptions/{name}"
    deployment.call("PUT", path, {"topics": [name], "from": "earliest"})
    (message,) = deployment.call("POST", f"{path}:pull", {"max": 1, "wait_s": 5})["messages"]
    deployment.call("POST", f"{path}:ack", {"ack_ids": [message["ack_id"]]})
    return lambda: deployment.call("GET", path)["backlog"] == 1


def _write_key_override(deployment: Deployment, name: str) -> IsKept:
    path, topic = f"/v1/subscriptions/{name}.keys", f"{name}.keyed"
    deployment.call("PUT", path, {"topics": [topic], "from": "earliest"})
    override = deployment.call("PATCH", f"{path}/keys", {"key": "a", "paused": True})

    def is_kept() -> bool:
        for key in "ab":
            headers = {"Sprawl-Key": key}
            deployment.call("POST", f"/v1/topics/{topic}/messages", content="m", headers=headers)
        leased = deployment.call("POST", f"{path}:pull", {"max": 9, "wait_s": 5})["messages"]
        listed = deployment.call("GET", f"{path}/keys")["keys"]
        return [one["key"] for one in leased] == ["b"] and listed == [override]

    return is_kept


CASES: Final = {
    Groups: Case(_write_offset, lost_in=("topic-deletion",)),
    ScheduleTable: Case(_write_schedule),
    ReplyRecords: Case(_write_reply, lost_in=("bucket-restore",)),
    UserTable: Case(_write_user),
    MirrorRecords: Case(_write_copied_acl),
    TransactionTable: Case(_write_transaction),
    KeyOverrides: Case(_write_key_override),
    JobBatchStore: Case(_write_job_batch),
    SubscriptionLoader: Case(_write_progress, lost_in=("topic-deletion",)),
}


def _create_topic(deployment: Deployment, name: str) -> None:
    deployment.call("PUT", f"/v1/topics/{name}", {"partitions": 1})
    for _ in range(2):
        deployment.call("POST", f"/v1/topics/{name}/messages", content="m")


@contextmanager
def _checking_tables(deployment: Deployment, event: str) -> Iterator[None]:
    """Write to every table before the block, and check afterwards which have kept their state."""
    _create_topic(deployment, event)
    checks = {table: case.write(deployment, event) for table, case in CASES.items()}
    yield
    lost = [table.__name__ for table, is_kept in checks.items() if not is_kept()]
    expected = [table.__name__ for table, case in CASES.items() if event in case.lost_in]
    assert lost == expected, f"{event} lost the state of {lost}, but should lose {expected}"


def _restart_each_node(deployment: Deployment) -> None:
    for node in deployment.nodes:
        deployment.stop(node, is_graceful=False)
        # The other nodes take over its slots meanwhile.
        time.sleep(5)
        deployment.start_stopped()


def _upload(deployment: Deployment, topic: str) -> None:
    deployment.call("POST", "/store/tiers", {"topic": topic, "tier": "cloud"})
    time.sleep(12)


def _replace_by_restore(deployment: Deployment, *command: object) -> None:
    deployment.nodes[0].kill()
    node = deployment.make_separate_node(f"{command[0]}-restored")
    target = "--path", node.directory, "--bindPort", node.bind_port
    bucket = "--s3-endpoint", node.settings["SPRAWL_S3_ENDPOINT"]
    deployment.sprawlctl(*command, "--take-over", *target, *bucket)
    node.start()
    deployment.nodes[:] = [node]


def slot_tables_survive_every_event(nodes: SimulatedNodes, folder: Path) -> None:
    """A node restarts and is restored twice. Three nodes then replace it, and fail in turn."""
    admin = Admin(folder)
    deployment = Deployment(nodes, 1, folder / "bucket", 0, admin=admin)
    with _checking_tables(deployment, "restart"):
        _restart_each_node(deployment)
    with _checking_tables(deployment, "topic-deletion"):
        deployment.call("DELETE", "/v1/topics/topic-deletion")
        deployment.call("POST", "/v1/topics/topic-deletion:purge", {})
        _restart_each_node(deployment)
        _create_topic(deployment, "topic-deletion")
    with _checking_tables(deployment, "bucket-restore"):
        _upload(deployment, "bucket-restore")
        _replace_by_restore(deployment, "tier", "restore")
    with _checking_tables(deployment, "backup"):
        source = "-n", deployment.nodes[0].url, "--token", admin.token
        deployment.sprawlctl("backup", "create", folder / "backup", *source)
        _replace_by_restore(deployment, "backup", "restore", folder / "backup")
    with _checking_tables(deployment, "snapshot"):
        # The upload deletes the log from which a new replica could catch up.
        _upload(deployment, "snapshot")
        added = [deployment.add_node() for _ in range(3)]
        deployment.wait_until_settled()
        first = deployment.nodes.pop(0)
        deployment.call("POST", f"/v1/cluster/members/{first.name}:decommission")
        deployment.wait_until_settled()
        first.kill()
        assert all("Installed a snapshot" in node.log.read_text() for node in added)
    with _checking_tables(deployment, "failover"):
        _restart_each_node(deployment)
