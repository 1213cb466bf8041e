"""Online rotation of the cluster secret."""

from functools import partial
from pathlib import Path

import pytest

from tests.support.api.calls import ask, payloads, publish, store
from tests.support.nodes.cluster import Nodes, until_all_vote
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until

OLD, NEW = "the first secret\n", "the next secret\n"


def renew(nodes: list[NodeProcess], file: Path, secrets: str) -> None:
    """Write the secrets and wait until all nodes have reloaded them."""
    known = [len(node.log.read_text()) for node in nodes]
    # Replace the file atomically, as Kubernetes does.
    (other := file.with_suffix(".new")).write_text(secrets)
    other.rename(file)
    for node, since in zip(nodes, known, strict=True):
        until(partial(has_reloaded, node, since))


def has_reloaded(node: NodeProcess, since: int) -> bool:
    """Return True if the log reports a reload after the given character offset."""
    return "cluster secrets reloaded" in node.log.read_text()[since:]


@pytest.mark.long
def test_secret_rotation_fails_no_requests(nodes: Nodes, tmp_path: Path) -> None:
    file, old = tmp_path / "secret", tmp_path / "old"
    file.write_text(OLD)
    old.write_text(OLD)
    named = {"SPRAWL_CLUSTER_SECRET_FILE": str(file)}
    first = nodes.start("one", **named)
    second = nodes.start("two", first, **named)
    sent = []
    for secrets in (OLD + NEW, NEW + OLD, NEW):
        renew([first, second], file, secrets)
        sent.append(secrets)
        assert publish(second, "kept", secrets).status_code == 201
    assert "0 added, 0 removed; the secret that encrypts has changed" in first.log.read_text()
    file.write_text("")
    until(lambda: "holds no cluster secret; keeping the previous secrets" in first.log.read_text())
    file.write_text(NEW)
    third = nodes.start("three", first, **named)
    assert payloads(third, "kept") == sent
    # This node has only the new secret, so gossip with the old one would fail in both directions.
    until_all_vote((first, second, third))
    for node in (first, second, third):
        log = node.log.read_text()
        assert "refus" not in log and "reject" not in log, node.name
    late = nodes.make("late", first, SPRAWL_CLUSTER_SECRET_FILE=str(old))
    late.start("/health")
    until(lambda: "different cluster secrets" in late.log.read_text())
    assert len(ask(first, "/v1/cluster")["members"]) == 3


def are_in_sync(nodes: list[NodeProcess]) -> bool:
    """Return True if every node reports all nodes as full replicas."""
    slots = [slot for node in nodes for slot in ask(node, "/v1/slots")["slots"]]
    return all(len(slot["isr"]) == len(nodes) for slot in slots)


@pytest.mark.long
def test_a_secret_is_rotated_by_rolling_restart(nodes: Nodes) -> None:
    one = nodes.start("one", SPRAWL_CLUSTER_SECRET=OLD)
    # These nodes already have the next secret.
    two, three = (nodes.start(n, one, SPRAWL_CLUSTER_SECRET=OLD + NEW) for n in ("two", "three"))
    made = [one, two, three]
    until(lambda: are_in_sync(made))
    sent = []
    for node, secrets in (
        (one, OLD + NEW),
        *((node, NEW + OLD) for node in made),
        (one, NEW),
    ):
        node.stop()
        node.settings["SPRAWL_CLUSTER_SECRET"] = secrets
        for other in made:
            if other is node:
                node.start()
            sent.append(f"{len(sent)} at {other.name}")
            store(other, "kept", sent[-1])
    assert payloads(three, "kept") == sent
