"""Scripted runs, of which ``--scenario NAME`` runs one.

The first ones show that each simulated fault takes effect. The others reproduce faults that a seed
has found, and that depend on timing too much to be kept as a plan.
"""

import time
from datetime import datetime
from itertools import product
from pathlib import Path
from typing import Final

import httpx

from tests.accounting.deployment import Deployment
from tests.simulation.bucket_scenarios import BUCKET_SCENARIOS
from tests.simulation.clock_scenarios import CLOCK_SCENARIOS
from tests.simulation.cloud_scenarios import CLOUD_SCENARIOS
from tests.simulation.colocation_scenarios import COLOCATION_SCENARIOS
from tests.simulation.crash_scenarios import CRASH_SCENARIOS
from tests.simulation.debounce_scenarios import DEBOUNCE_SCENARIOS
from tests.simulation.delivery_scenarios import DELIVERY_SCENARIOS
from tests.simulation.direct_pull_scenarios import DIRECT_PULL_SCENARIOS
from tests.simulation.disk_limit_scenarios import DISK_LIMIT_SCENARIOS
from tests.simulation.guarantee_scenarios import GUARANTEE_SCENARIOS
from tests.simulation.history_scenarios import HISTORY_SCENARIOS
from tests.simulation.job_batch_scenarios import JOB_BATCH_SCENARIOS
from tests.simulation.job_commit_scenarios import JOB_COMMIT_SCENARIOS
from tests.simulation.job_status_scenarios import JOB_STATUS_SCENARIOS
from tests.simulation.membership_scenarios import MEMBERSHIP_SCENARIOS
from tests.simulation.network_scenarios import NETWORK_SCENARIOS
from tests.simulation.nodes import SimulatedNodes
from tests.simulation.preview_scenarios import PREVIEW_SCENARIOS
from tests.simulation.replication_scenarios import REPLICATION_SCENARIOS
from tests.simulation.restore_scenarios import RESTORE_SCENARIOS
from tests.simulation.slot_state_scenarios import slot_tables_survive_every_event
from tests.simulation.space_scenarios import SPACE_SCENARIOS
from tests.simulation.sqs_scenarios import SQS_SCENARIOS
from tests.simulation.stall_scenarios import STALL_SCENARIOS
from tests.simulation.step_scenarios import STEP_SCENARIOS
from tests.simulation.stopping_scenarios import STOPPING_SCENARIOS
from tests.simulation.tenant_scenarios import TENANT_SCENARIOS
from tests.simulation.transaction_scenarios import TRANSACTION_SCENARIOS
from tests.support.api.calls import ask, payloads
from tests.support.kafka.nodes import connect
from tests.support.polling import until

_MESSAGES: Final = "/v1/topics/orders/messages"
_UPLOAD: Final = {"topic": "orders", "tier": "cloud"}


def kill_at_an_event(nodes: SimulatedNodes, _: Path) -> None:
    """Kills before and after the commit of one publish lose it and keep it."""
    deployment, results = Deployment(nodes, 1, None, 0), set()
    deployment.call("PUT", "/v1/topics/orders", {"partitions": 1})
    (node,) = deployment.nodes
    for events_count in range(12):
        before = len(payloads(node, "orders"))
        deployment.kill_later(node, events_count)
        deployment.call("POST", _MESSAGES, content="m")
        deployment.await_kills()
        results.add((deployment.was_retried, len(payloads(node, "orders")) - before))
    assert node.log.read_text().count("ended with status -9") == 12
    assert results >= {(True, 1), (False, 1)}, results


def network_partition(nodes: SimulatedNodes, _: Path) -> None:
    """The majority takes over the slots of an isolated node, which gets them back afterwards."""
    deployment = Deployment(nodes, 3, None, 0)
    victim = deployment.nodes[0]

    def led_count() -> int:
        members = deployment.call("GET", "/v1/cluster")["members"]
        return next(one["leads"] for one in members if one["node_id"] == victim.name)

    deployment.isolate(victim)
    until(lambda: led_count() == 0, interval_s=0.5)
    assert victim.is_running()
    deployment.heal()
    assert led_count() > 0


def clock_offset(nodes: SimulatedNodes, _: Path) -> None:
    """Only the node with the offset sees it, and its messages carry it."""
    behind, ahead = (nodes.make(name, SPRAWL_ENABLE_AI="false") for name in ("behind", "ahead"))
    ahead.set_clock_offset(3_600)
    for node, offset_s in (behind, 0), (ahead, 3_600):
        node.start()
        nodes.run_ctl("-n", node.url, "pub", "orders", "m")
        (message,) = ask(node, f"{_MESSAGES}?from=earliest")["messages"]
        assert (
            abs(datetime.fromisoformat(message["timestamp"]).timestamp() - time.time() - offset_s)
            < 2
        )


def bucket_errors(nodes: SimulatedNodes, folder: Path) -> None:
    """An upload waits for the end of an outage, and background merges follow."""
    deployment = Deployment(nodes, 1, folder / "bucket", 0)
    deployment.call("POST", _MESSAGES, content="first")
    deployment.set_bucket_error_rate(2)
    assert not httpx.post(
        f"{deployment.nodes[0].url}/store/tiers", json=_UPLOAD, timeout=60
    ).is_success
    time.sleep(5)
    assert not list(folder.rglob("*.parquet"))
    deployment.set_bucket_error_rate(0)
    for _ in range(4):
        deployment.call("POST", _MESSAGES, content="more")
        deployment.call("POST", "/store/tiers", _UPLOAD)
        time.sleep(1)
    assert list(folder.rglob("*.parquet"))
    until(lambda: "segments into" in deployment.nodes[0].log.read_text(), interval_s=1)


def backup_and_kafka(nodes: SimulatedNodes, folder: Path) -> None:
    """``sprawlctl`` restores a backup on a new node, which lists the topic to a Kafka client."""
    deployment = Deployment(nodes, 1, None, 0)
    deployment.call("POST", _MESSAGES, content="kept")
    deployment.sprawlctl("backup", "create", folder / "backup", "-n", deployment.nodes[0].url)
    node = deployment.make_separate_node("restored")
    target = "--path", node.directory, "--bindPort", node.bind_port
    deployment.sprawlctl("backup", "restore", folder / "backup", "--take-over", *target)
    node.start()
    assert payloads(node, "orders") == ["kept"]
    with connect(node) as wire:
        assert "orders" in [topic.name for topic in wire.metadata(version=12).topics]


def join_and_decommission(nodes: SimulatedNodes, _: Path) -> None:
    """The messages of a standalone node survive its replacement by three others."""
    deployment = Deployment(nodes, 1, None, 0)
    deployment.call("POST", _MESSAGES, content="kept")
    for _ in range(3):
        deployment.add_node()
    deployment.wait_until_settled()
    first = deployment.nodes.pop(0)
    deployment.call("POST", f"/v1/cluster/members/{first.name}:decommission")
    deployment.wait_until_settled()
    first.kill()
    assert [one["payload"] for one in deployment.read_all(_MESSAGES)] == ["kept"]


def snapshots_from_several_leaders(nodes: SimulatedNodes, folder: Path) -> None:
    """A node rejoins whose unsealed log has topic creations, in slots that all need snapshots."""
    deployment = Deployment(nodes, 4, folder / "bucket", 0)
    topics = ["orders", "invoices", "refunds"]

    def publish_everywhere() -> None:
        for topic, partition in product(topics, range(4)):
            path = f"/v1/topics/{topic}/messages?partition={partition}"
            deployment.call("POST", path, content="m")

    for topic in topics:
        deployment.call("PUT", f"/v1/topics/{topic}", {"partitions": 4})
    publish_everywhere()
    victim = deployment.nodes[3]
    deployment.stop(victim, is_graceful=False)
    publish_everywhere()
    for topic in topics:
        deployment.call("POST", "/store/tiers", {"topic": topic, "tier": "cloud"})
    time.sleep(12)
    victim.spawn()

    def is_installed() -> bool:
        return "Installed a snapshot" in victim.log.read_text()

    until(is_installed, victim.log.read_text, timeout_s=40, interval_s=1)
    deployment.wait_until_settled()


SCENARIOS: Final = {
    check.__name__: check
    for check in (
        *BUCKET_SCENARIOS,
        *(kill_at_an_event, network_partition, clock_offset),
        *(bucket_errors, backup_and_kafka, join_and_decommission),
        snapshots_from_several_leaders,
        *MEMBERSHIP_SCENARIOS,
        *RESTORE_SCENARIOS,
        slot_tables_survive_every_event,
    )
}
SCENARIOS.update(DEBOUNCE_SCENARIOS)
SCENARIOS.update(TENANT_SCENARIOS)
SCENARIOS.update(COLOCATION_SCENARIOS | DIRECT_PULL_SCENARIOS | JOB_COMMIT_SCENARIOS)
SCENARIOS.update(CLOUD_SCENARIOS | DELIVERY_SCENARIOS | GUARANTEE_SCENARIOS | TRANSACTION_SCENARIOS)
SCENARIOS.update(PREVIEW_SCENARIOS | REPLICATION_SCENARIOS | SPACE_SCENARIOS | SQS_SCENARIOS)
SCENARIOS.update(CLOCK_SCENARIOS | CRASH_SCENARIOS | NETWORK_SCENARIOS | STALL_SCENARIOS)
SCENARIOS.update(STEP_SCENARIOS | STOPPING_SCENARIOS)
SCENARIOS.update(HISTORY_SCENARIOS)
SCENARIOS.update(DISK_LIMIT_SCENARIOS)
SCENARIOS.update(JOB_BATCH_SCENARIOS)
SCENARIOS.update(JOB_STATUS_SCENARIOS)
