"""Check how soon a cluster reacts to a failed leader, and what a stalled reader costs a node."""

import json
import time
from contextlib import closing
from http.client import HTTPConnection

from sprawl.limits import STREAM_PULL_BYTES, WRITE_BUFFER_BYTES_MAX
from tests.accounting.context import Context, NotApplicable
from tests.accounting.model import Violation
from tests.accounting.operations.faults import require_simulation
from tests.accounting.operations.nodes import require_all_nodes
from tests.accounting.operations.registry import Needs, Uses, operation
from tests.accounting.scratch import leader_of, scratch_topic
from tests.support.nodes.process import NodeProcess

_PARTITION_COUNT = 4
_REJECTS_S, _RESUMES_S = 2, 5
# The timeout of one publish, and so the resolution of both measurements.
_ATTEMPT_S = 0.25
_MESSAGE_BYTES, _MESSAGE_COUNT = 32 << 10, 24
# A stream pauses after the write that exceeds the limit.
_WRITE_BUDGET_BYTES = WRITE_BUFFER_BYTES_MAX + STREAM_PULL_BYTES + 2 * _MESSAGE_BYTES


@operation(1.5, Uses.CLUSTER, Needs.CLUSTER, in_rollback_test=False)
def fail_leader(context: Context, *, is_isolated: bool | None = None) -> None:
    """Kill or isolate a partition's leader, and time the failover."""
    deployment = require_simulation(context)
    require_all_nodes(context)
    if len(deployment.running) < 3:
        raise NotApplicable
    if is_isolated is None:
        is_isolated = context.choose([True, False])
    with scratch_topic(context, _PARTITION_COUNT) as topic, context.scheduler.uninterrupted():
        paths = [f"/v1/topics/{topic}/messages?partition={at}" for at in range(_PARTITION_COUNT)]
        for path in paths:
            deployment.call("POST", path, content="m")
        node, failed_s = leader_of(context, topic, 0), time.monotonic()
        context.log(f"{'isolate' if is_isolated else 'SIGKILL'} {node.name}")
        if is_isolated:
            deployment.isolate(node)
            _check_rejection(context, node, paths[0])
        else:
            deployment.stop(node, is_graceful=False)
        for path in paths:
            _await_publish(context, path, failed_s + _RESUMES_S)
        context.log(f"publishing has resumed after {time.monotonic() - failed_s:.1f} s")
        if is_isolated:
            deployment.heal()
        context.record_crash()


def _check_rejection(context: Context, node: NodeProcess, path: str) -> None:
    """Publish on a leader that has just been isolated, until it must have noticed."""
    deadline_s = time.monotonic() + _REJECTS_S
    while True:
        is_due = time.monotonic() >= deadline_s
        headers = {"Sprawl-Durability": context.choose(["quorum", "quorum-disk"])}
        response = context.deployment.try_once(
            "POST", path, node, _ATTEMPT_S, content="m", headers=headers
        )
        if response is not None and response.is_success:
            raise Violation(f"the isolated {node.name} acknowledged {response.text}", "G11")
        if is_due and (response is None or response.status_code != 503):
            raise Violation(
                f"the isolated {node.name} does not reject a publish: {response}", "G11"
            )
        if is_due:
            return
        time.sleep(0 if response is None else _ATTEMPT_S)


def _await_publish(context: Context, path: str, deadline_s: float) -> None:
    deployment = context.deployment
    while True:
        is_due, node = time.monotonic() >= deadline_s, context.choose(deployment.running)
        response = deployment.try_once("POST", path, node, _ATTEMPT_S, content="m")
        if response is not None and response.is_success:
            return
        if is_due:
            raise Violation(f"POST {path} still fails: {response and response.text}", "G12")
        time.sleep(0 if response is None else _ATTEMPT_S)


@operation(0.7, Uses.NODES, in_rollback_test=False)
def stall_reader(context: Context) -> None:
    """Publish to a stream whose client does not read. It must then get every message."""
    deployment = require_simulation(context)
    node = context.choose(deployment.running)
    headers = {"Accept": "application/x-ndjson"}
    headers |= {"Authorization": f"Bearer {deployment.admin.token}"} if deployment.admin else {}
    payloads = [f"{at:08}" * (_MESSAGE_BYTES // 8) for at in range(_MESSAGE_COUNT)]
    with (
        scratch_topic(context) as topic,
        closing(HTTPConnection(node.address, node.port, timeout=30)) as connection,
    ):
        path = f"/v1/topics/{topic}/messages"
        connection.request("GET", f"{path}?from=earliest", headers=headers)
        reader, stream = connection.sock, connection.getresponse()
        reader.stop_reading()
        for payload in payloads:
            context.admin.call(
                "POST", path, content=payload, headers={"Idempotency-Key": payload[:8]}
            )
        context.sleep(0.2)
        if (buffered_bytes := reader.resume_reading()) > _WRITE_BUDGET_BYTES:
            raise Violation(f"{node.name} buffers {buffered_bytes} bytes for a reader", "G13")
        lines = (json.loads(line) for line in stream if line.strip())
        received = (line["payload"] for line in lines if "payload" in line)
        if any(payload != next(received, None) for payload in payloads):
            raise Violation("a stream skipped messages or ended after its reader stalled", "G13")
