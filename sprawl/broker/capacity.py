"""Collect the capacity reports of all storage nodes."""

import asyncio

from sprawl.broker.local_broker import LocalBroker
from sprawl.broker.operations.requests.monitoring import ReportCapacity
from sprawl.cluster.placement import replication_factor
from sprawl.errors import SprawlError
from sprawl.limits import CAPACITY_WAIT_S
from sprawl.predictor.capacity.plan import Plan
from sprawl.predictor.capacity.report import NodeReport


async def cluster_plan(broker: LocalBroker, growth: float) -> tuple[Plan, dict[str, str]]:
    """Return the plan, and the reason for each node whose report is missing."""
    cluster, missing = broker.view.cluster, {}
    node_ids = [node.node_id for node in cluster.placement] or cluster.node_ids

    async def fetch(node_id: str) -> NodeReport | None:
        try:
            async with asyncio.timeout(CAPACITY_WAIT_S):
                return await broker.operations.run_on(node_id, ReportCapacity())
        except SprawlError as error:
            missing[node_id] = error.detail
        except TimeoutError:
            missing[node_id] = f"no response within {CAPACITY_WAIT_S} s"
        return None

    reports = [one for one in await asyncio.gather(*map(fetch, sorted(node_ids))) if one]
    loads = {} if broker.peers is None else broker.peers.reports().loads
    is_copying = any(load.snapshot_total_bytes for load in loads.values())
    copies = replication_factor(cluster.placement) or 1
    return Plan(reports, len(node_ids), copies, growth, not missing and not is_copying), missing
