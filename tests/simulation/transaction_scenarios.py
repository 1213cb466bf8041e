"""Scripted runs of Kafka transactions through restarts, partitions and late requests."""

import time
from pathlib import Path
from typing import Final

from tests.accounting.deployment import Deployment
from tests.simulation.nodes import SimulatedNode, SimulatedNodes
from tests.support.kafka.nodes import kafka_port
from tests.support.kafka.transactions import Transactor
from tests.support.polling import until

_TOPIC: Final = "ledger"
_PARTITIONS: Final = range(6)


def _start(nodes: SimulatedNodes, node_count: int) -> tuple[Deployment, Transactor]:
    deployment = Deployment(nodes, node_count, None, 0)
    deployment.call("PUT", f"/v1/topics/{_TOPIC}", {"partitions": len(_PARTITIONS)})
    ports = map(kafka_port, deployment.nodes)
    return deployment, Transactor(ports, name="transfers", timeout_s=600).started()


def _send_everywhere(producer: Transactor, value: str) -> None:
    for partition in _PARTITIONS:
        code = producer.send(_TOPIC, value, partition)
        assert not code, f"the record {value} is rejected with {code!r}"


def _commit(producer: Transactor) -> None:
    code = producer.commit()
    assert not code, f"a commit is rejected with {code!r}"


def _expect(deployment: Deployment, *values: str) -> None:
    """Wait until every partition shows exactly these committed values."""
    expected = sorted((partition, value) for partition in _PARTITIONS for value in values)

    def read() -> list[tuple[int, str]]:
        found = deployment.read_all(f"/v1/topics/{_TOPIC}/messages")
        return sorted((one["partition"], one["payload"]) for one in found)

    until(lambda: read() == expected, lambda: f"readers see {read()}", timeout_s=20, interval_s=1)


def _coordinator(deployment: Deployment, producer: Transactor) -> SimulatedNode:
    producer.describe()
    return next(node for node in deployment.nodes if kafka_port(node) == producer.port)


def _isolate(deployment: Deployment, producer: Transactor, node: SimulatedNode) -> None:
    deployment.isolate(node)
    producer.ports.remove(kafka_port(node))


def restart_keeps_aborts(nodes: SimulatedNodes, _: Path) -> None:
    """Aborted and open transactions in sealed log segments stay hidden after a restart."""
    deployment, producer = _start(nodes, 1)
    _send_everywhere(producer, "aborted")
    assert not producer.abort()
    _send_everywhere(producer, "committed")
    _commit(producer)
    _send_everywhere(producer, "open")
    deployment.call("POST", "/store/tiers", {"topic": _TOPIC, "tier": "disk"})
    deployment.stop(deployment.nodes[0], is_graceful=False)
    deployment.start_stopped()
    _expect(deployment, "committed")


def repeated_commit(nodes: SimulatedNodes, _: Path) -> None:
    """A repeated EndTxn succeeds, and a late one does not end the next transaction."""
    deployment, producer = _start(nodes, 1)
    _send_everywhere(producer, "committed")
    repeated, late = producer.clone(), producer.clone()
    _commit(producer)
    _commit(repeated)
    _send_everywhere(producer, "aborted")
    late.commit()
    assert not producer.abort(), "a late request has committed the next transaction"
    _expect(deployment, "committed")


def coordinator_returns(nodes: SimulatedNodes, _: Path) -> None:
    """A coordinator that regains its slot continues with the state that its successor left."""
    deployment, producer = _start(nodes, 3)
    _send_everywhere(producer, "first")
    _isolate(deployment, producer, coordinator := _coordinator(deployment, producer))
    time.sleep(5)
    _commit(producer)
    _send_everywhere(producer, "second")
    deployment.heal()
    producer.ports.append(kafka_port(coordinator))
    assert _coordinator(deployment, producer) is coordinator
    _commit(producer)
    _expect(deployment, "first", "second")


def markers_reach_a_new_leader(nodes: SimulatedNodes, _: Path) -> None:
    """A commit completes in the partitions whose leader fails before it gets the marker."""
    deployment, producer = _start(nodes, 3)
    _send_everywhere(producer, "committed")
    coordinator = _coordinator(deployment, producer)
    _isolate(deployment, producer, next(n for n in deployment.nodes[::-1] if n is not coordinator))
    _commit(producer)
    time.sleep(5)
    deployment.heal()
    _expect(deployment, "committed")


TRANSACTION_SCENARIOS: Final = {
    scenario.__name__: scenario
    for scenario in (
        *(restart_keeps_aborts, repeated_commit, coordinator_returns, markers_reach_a_new_leader),
    )
}
