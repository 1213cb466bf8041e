"""Mutual TLS between nodes, including certificate reload at runtime."""

from datetime import timedelta
from functools import partial
from pathlib import Path

import pytest

from tests.support.api.calls import ask, payloads, store
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.polling import until
from tests.support.programs.push_receiver import Authority


def is_refused(node: NodeProcess, why: str) -> bool:
    """Return True if the node reports this error for a seed."""
    return any(" Seed " in line and why in line for line in node.log.read_text().splitlines())


def have_reloaded(nodes: list[NodeProcess], count: int) -> bool:
    """Return True if every node has reloaded its certificates the given number of times."""
    logs = [node.log.read_text() for node in nodes]
    return all(log.count("cluster certificates reloaded") >= count for log in logs)


@pytest.mark.long
@pytest.mark.no_failover
def test_joining_requires_a_cluster_certificate(nodes: Nodes, tmp_path: Path) -> None:
    shown = tmp_path / "shown"
    (own := tmp_path / "own").mkdir()
    (foreign := tmp_path / "foreign").mkdir()
    authority, successor = Authority(own), Authority(foreign, "the next one")
    authority.equip(shown, "node")
    successor.equip(tmp_path / "others", "node")
    secret = {"SPRAWL_CLUSTER_SECRET": "shared" * 4}
    with_ours = {**secret, "SPRAWL_CLUSTER_TLS_DIR": str(shown)}
    first = nodes.start("one", **with_ours)
    second = nodes.start("two", first, **with_ours)
    store(second, "kept", "0")

    plain = nodes.make("plain", first, **secret)
    other = nodes.make("other", first, **secret, SPRAWL_CLUSTER_TLS_DIR=str(tmp_path / "others"))
    for stranger, why in ((plain, "SPRAWL_CLUSTER_TLS_DIR"), (other, "CERTIFICATE_VERIFY_FAILED")):
        stranger.start("/health")
        until(partial(is_refused, stranger, why))
        stranger.close()

    successor.equip(shown, "next", authority)
    until(lambda: have_reloaded([first, second], 1))
    third = nodes.start("three", first, **with_ours)
    assert payloads(third, "kept") == ["0"]

    successor.equip(shown, "next")
    until(lambda: have_reloaded([first, second], 2))
    authority.equip(tmp_path / "former", "node", successor)
    late = nodes.make("late", first, **secret, SPRAWL_CLUSTER_TLS_DIR=str(tmp_path / "former"))
    late.start("/health")
    until(partial(is_refused, late, "its ca.crt may lack the issuer"))
    assert len(ask(first, "/v1/cluster")["members"]) == 3


@pytest.mark.long
@pytest.mark.no_failover
def test_an_expired_certificate_is_reported_and_replaced(nodes: Nodes, tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    ours, its = tmp_path / "ours", tmp_path / "its"
    authority.equip(ours, "node")
    secret = {"SPRAWL_CLUSTER_SECRET": "shared" * 4}
    first = nodes.start("one", **secret, SPRAWL_CLUSTER_TLS_DIR=str(ours))
    authority.life = timedelta(hours=-1)
    authority.equip(its, "node")
    late = nodes.make("late", first, **secret, SPRAWL_CLUSTER_TLS_DIR=str(its))
    late.start("/health")
    until(lambda: f"{its}/tls.crt expired at " in late.log.read_text())
    until(partial(is_refused, late, "has expired or does not allow client"))

    authority.equip(ours, "node")
    until(lambda: f"{ours}/tls.crt expired at " in first.log.read_text())
    authority.life = timedelta(days=1)
    for folder in (ours, its):
        authority.equip(folder, "node")
    until(lambda: len(ask(first, "/v1/cluster")["members"]) == 2)
    assert late.log.read_text().count("tls.crt expired at ") == 1
