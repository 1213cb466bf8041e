"""The endpoints of the HTTP API."""

import re
from collections.abc import Iterator, Mapping
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, Final, NamedTuple

import orjson

from bench.api_node import ApiNode
from bench.parsers.bodies import EXAMPLES
from bench.request_costs.connection import Connection
from bench.request_costs.objects import JOB, Objects
from bench.request_costs.timing import (
    NEEDS_BUCKET,
    NEEDS_CLUSTER,
    NEEDS_MIRROR,
    NEEDS_REDRIVE,
    Case,
    Interface,
    Send,
)
from sprawl.edge.endpoints import ENDPOINTS
from sprawl.edge.request.endpoint import Endpoint


class Request(NamedTuple):
    """The differences from the default case of an endpoint. ``until`` ends an endless response."""

    path: Mapping[str, str] = {}
    body: Any = None
    query: str = ""
    headers: Mapping[str, str] = {}
    until: bytes | None = None


_PARAMETERS: Final = {"topic": "t", "name": "t", "id": "{job}", "transactional_id": "{transaction}"}
_LEASE: Final = Request({"name": "q"}, {"ack_ids": ["{ack_id}"]})
_OWN_SUBSCRIPTION: Final = Request({"name": "{subscription}"})
_FAILED: Final = Request({"name": "{failed_subscription}"})
_OWN_TOPIC: Final = Request({"topic": "{topic}"})
_FINISHED: Final = Request({"id": "{finished_job}"})

REQUESTS: Final[dict[str, Request | str]] = {
    "publish": Request(body=0),
    "read": Request(query="from=earliest&limit=1&wait=0"),
    "check_read": Request(until=b""),
    "publish_transaction": Request(
        body={"messages": [JOB, JOB | {"topic": "q"}]}, headers={"Idempotency-Key": "{new}"}
    ),
    "submit_job_batch": Request(
        {"batch": "{new}"}, {"subscription": "t", "jobs": [JOB] * 3, "then": JOB}
    ),
    "delete_job_batch": Request({"batch": "{ended_batch}"}),
    "wait_for_jobs": Request(body={"jobs": [{"id": "{finished_job}"}]}),
    "follow_output": _FINISHED,
    "promote_message": Request({"id": "{delayed_job}"}),
    "explain_delivery": Request({"id": "{broker_id}"}),
    "pull": Request({"name": "{ready_queue}"}, {"max": 1}),
    "stream_subscription": _OWN_SUBSCRIPTION._replace(
        headers={"Accept": "application/x-ndjson"}, until=b"ack_id"
    ),
    **dict.fromkeys(("ack", "nack", "extend", "term", "heartbeat"), _LEASE),
    "apply_steps": _LEASE._replace(
        body={
            "jobs": [
                {
                    "ack_id": "{ack_id}",
                    "write": [{"kind": "step", "name": "s", "value": {"json": 0}}],
                }
            ]
        }
    ),
    "put_subscription": Request({"name": "{new}"}, {"topics": ["unused"]}),
    "patch_subscription": _OWN_SUBSCRIPTION._replace(body={"max_attempts": 3}),
    "seek": _OWN_SUBSCRIPTION._replace(body={"from": "latest"}),
    **dict.fromkeys(("pause", "resume", "delete_subscription"), _OWN_SUBSCRIPTION),
    **dict.fromkeys(("list_dead_letters", "redrive", "purge_dead_letters"), _FAILED),
    "get_redrive": Request({"name": "{redriven_subscription}"}),
    "cancel_redrive": NEEDS_REDRIVE,
    "put_topic": Request({"topic": "{new}"}),
    "delete_topic": _OWN_TOPIC,
    "purge_topic": _OWN_TOPIC._replace(body={}),
    "undelete_topic": Request({"topic": "{deleted_topic}"}),
    "put_schedule": Request({"schedule": "{new}"}),
    "put_reply": Request({"id": "{reply_id}"}),
    "receive_reply": Request(body={"secret": "{replied_secret}"}),
    "create_user": Request(body={"name": "{new}", "read": ["t"]}),
    "edit_user": Request(body={"read": ["q"]}),
    "original_delete_subscription": Request({"id": "{legacy_subscription}"}),
    "original_unsubscribe": Request(body={"id": "{legacy_subscription}"}),
    "original_make_group": Request(body={"group_id": "{new}", "topic": "t"}),
    "original_put_group": Request({"group": "{new}"}, {"group_id": "{new}", "topic": "t"}),
    "original_commit": Request(body={"group_id": "{group}", "topic": "t", "offset": 1}),
    **dict.fromkeys(("decommission_member", "drain_member", "remove_member"), NEEDS_CLUSTER),
    **dict.fromkeys(("flush_cloud_tier", "fork_cloud_tier"), NEEDS_BUCKET),
    "original_publish": Request(body={"topic": "t", "payload": "0"}),
    **dict.fromkeys(("ai_predictions", "post_ai_predictions"), Request(query="resource=cpu")),
    **dict.fromkeys(
        ("ai_thresholds_reload", "api_v1_ai_thresholds_reload"), "needs a file of thresholds"
    ),
    "run_backup_step": "is a step of `sprawlctl backup create`",
    "promote_topic": NEEDS_MIRROR,
}
"""The endpoints for which the default case is not a typical, valid request."""


@contextmanager
def interface(node: ApiNode) -> Iterator[Interface]:
    headers = {"Authorization": f"Bearer {node.token}", "Content-Type": "application/json"}
    with closing(Connection(node.port, headers)) as connection:
        cases: dict[str, Case | str] = {}
        for one in ENDPOINTS:
            request = REQUESTS.get(one.name, Request())
            is_timed = isinstance(request, Request)
            cases[_label(one)] = (
                partial(_prepare, connection, one, request) if is_timed else request
            )
        yield Interface(next(_label(one) for one in ENDPOINTS if one.name == "publish"), cases)


def _label(endpoint: Endpoint) -> str:
    return f"{endpoint.method} {endpoint.path}"


def _prepare(
    connection: Connection, endpoint: Endpoint, request: Request, objects: Objects
) -> Send:
    # Any other parameter has the name of its object, such as ``{batch}``.
    values = _PARAMETERS | dict(request.path)
    path = re.sub(r"\{(\w+)\}", lambda found: values.get(found[1], found[0]), endpoint.path)
    body = request.body
    if body is None and endpoint.request is not None:
        body = orjson.loads(orjson.dumps(EXAMPLES.get(endpoint.name, {})).replace(b"#", b"0"))
    line = f"{endpoint.method} {objects.fill(path)}?{request.query}".removesuffix("?")
    encoded = connection.encode(line, objects.fill(body), objects.fill(dict(request.headers)))
    return partial(connection.send, encoded, until=request.until)
