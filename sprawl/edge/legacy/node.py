"""Handlers for ``/health``, ``/healthz``, ``/ready``, ``/status`` and ``/dht``."""

from collections.abc import Sequence
from functools import lru_cache
from hashlib import sha256
from itertools import chain, islice

from starlette.responses import Response

from sprawl._native import HashRing, slot_of
from sprawl.broker.node_view import NodeView
from sprawl.broker.topics.lookup import all_topics, listed_topics
from sprawl.cluster.view import ClusterView, SlotView
from sprawl.edge.request.call import Call
from sprawl.edge.request.cluster_health import health_fields
from sprawl.edge.request.formats import go_duration, json_response, rfc3339
from sprawl.edge.request.query import flag
from sprawl.errors import error_for
from sprawl.limits import RING_WEIGHT, SLOTS_COUNT, TOPIC_NAMES_LISTED_MAX
from sprawl.metrics.registry import SystemSample
from sprawl.security import rights

WARNING_PERCENT = 90.0


def health(call: Call) -> Response:
    """Report the node's health.

    The status is ``critical`` (503) if fewer than half of the Raft voters are alive, ``warning`` if
    CPU or memory is nearly exhausted, and otherwise ``ok``. A caller with the monitor right also
    gets the problems of the whole cluster, which do not affect the status.
    """
    view = call.view
    sample, uptime_s = view.system(), view.uptime_s()
    status = "critical" if _is_critical(view.cluster) else _resource_status(sample)
    fields: dict[str, object] = {
        "cluster_size": len(view.cluster.members),
        "nodeId": view.node_id,
        "node_id": view.node_id,
        "status": status,
        "timestamp": rfc3339(view.now_ns()),
        "uptime": go_duration(uptime_s),
        "uptime_seconds": round(uptime_s, 3),
        "version": view.version,
    }
    is_detailed = flag(call.query, "detailed")
    if rights.may_monitor(call.principal):
        fields |= health_fields(call.broker, call.principal)
        if is_detailed:
            fields |= _details(call, sample)
    return json_response(fields, 503 if status == "critical" else 200)


def ready(call: Call) -> Response:
    """Respond with 200 if the node accepts publishes, else with 503 and the reason."""
    view = call.view
    if view.state != "ready":
        detail = f"node {view.node_id} is {view.state}"
        if call.broker.peers is not None and (obstacle := call.broker.peers.join_error):
            detail += f" and has no cluster yet; {obstacle}"
        raise error_for(view.state, detail, retry_after_s=1)
    if view.cluster.leader_id is None:
        detail = f"node {view.node_id} has no known cluster leader"
        peers = call.broker.peers
        if peers is not None and (obstacle := peers.join_error or peers.missing_quorum or ""):
            detail += f"; {obstacle}"
        raise error_for("no_quorum", detail, retry_after_s=1)
    if call.broker.peers is not None and (why := call.broker.peers.missing_quorum):
        raise error_for("no_quorum", why, retry_after_s=1)
    if pending := view.cluster.pending_replicas:
        detail = f"node {view.node_id} is waiting for replication to {', '.join(pending)} to start"
        raise error_for("starting", detail, retry_after_s=1)
    return json_response({"status": "ready", "node_id": view.node_id})


def status(call: Call) -> Response:
    """Return the node's identity, the cluster members and the Raft leader."""
    return status_of(call.view)


def status_of(view: NodeView) -> Response:
    """Build the ``GET /status`` response, which does not depend on the request."""
    cluster = view.cluster
    return json_response(
        {
            "address": view.address,
            "cluster_members": cluster.node_ids,
            "http_port": view.http_port,
            "is_leader": cluster.leader_id == view.node_id,
            "leader": cluster.leader_id,
            "node_id": view.node_id,
            "bind_port": view.bind_port,
            "health_port": view.health_port,
        }
    )


async def dht(call: Call) -> Response:
    """Return the nodes that store each topic."""
    view, cluster = call.view, call.view.cluster
    peers = call.broker.peers
    count, names = listed_topics(call.engine) if peers is None else await peers.topics()
    slots = cluster.slots()
    known = islice(all_topics(call.engine), TOPIC_NAMES_LISTED_MAX)
    partitions = {topic["name"]: topic["partitions"] for topic in known}
    replicas = {
        name: _nodes_of(name, partitions.get(name, 1), slots)
        for name in rights.visible_topics(call.principal, names)
    }
    hashed = {sha256(name.encode()).hexdigest(): nodes for name, nodes in replicas.items()}
    fields: dict[str, object] = {
        "node_id": view.node_id,
        "node_count": len(cluster.members),
        "topic_count": count,
        "topics": replicas,
        "topic_map": hashed,
        "finger_table": {
            str(at): [node_id] for at, node_id in enumerate(_in_ring_order(tuple(cluster.node_ids)))
        },
        "slots": SLOTS_COUNT,
        "epoch": cluster.table_epoch,
    }
    if count > len(names):
        fields["topics_truncated"] = True
    if flag(call.query, "detailed"):
        fields["nodes"] = [
            {
                "ID": member.node_id,
                "Address": member.host,
                "Port": member.port,
                "HTTPPort": member.http_port,
                "Topics": [name for name, nodes in hashed.items() if member.node_id in nodes],
            }
            for member in cluster.members
        ]
    return json_response(fields)


def _nodes_of(topic: str, count: int, slots: Sequence[SlotView]) -> list[str]:
    """Return the replicas of all ``count`` partitions of a topic, without duplicates."""
    replicas = (slots[slot_of(topic, at)].replicas for at in range(count))
    return list(dict.fromkeys(chain.from_iterable(replicas)))


def _resource_status(sample: SystemSample) -> str:
    highest = max(sample.cpu_percent, sample.memory_ratio * 100)
    return "warning" if highest > WARNING_PERCENT else "ok"


def _is_critical(cluster: ClusterView) -> bool:
    voters = [member for member in cluster.members if member.is_voter]
    return 2 * sum(voter.liveness == "alive" for voter in voters) < len(voters)


def _details(call: Call, sample: SystemSample) -> dict[str, object]:
    cluster = call.view.cluster
    total = len(cluster.members)
    return {
        "system_health": {
            "cpu_usage": sample.cpu_percent,
            "memory_usage": sample.memory_ratio,
            "disk_usage": sample.disk_percent,
            "message_rate": sample.message_rate,
        },
        "cluster_state": {
            "member_count": total,
            "total_nodes": total,
            "healthy_nodes": cluster.count("alive"),
            "suspect_nodes": cluster.count("suspect"),
            "failed_nodes": cluster.count("dead"),
            "healthy_ratio": round(cluster.count("alive") / total, 3),
            "timestamp": rfc3339(call.view.now_ns()),
            "node_state": call.view.state,
            "is_leader": cluster.leader_id == call.view.node_id,
        },
        "features": {"metrics": True, "failure_detection": True, "health_monitoring": True},
    }


@lru_cache(maxsize=1)
def _in_ring_order(node_ids: tuple[str, ...]) -> list[str]:
    """Order the members by their first appearance on the hash ring, starting at slot 0."""
    ring = HashRing([(node_id, RING_WEIGHT) for node_id in node_ids])
    visited = chain.from_iterable(ring.placement(1, epsilon_permille=0))
    return [node_ids[at] for at in dict.fromkeys(chain(visited, range(len(node_ids))))]
