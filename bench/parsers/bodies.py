"""Cases for every endpoint with a JSON body, derived from the endpoint table.

Each field in turn is filled to its limit or to that of the body, while the others keep the values of
``EXAMPLES``.
"""

import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

import orjson
from msgspec import inspect

from bench.parsers.documents import MARGIN_BYTES, VALUES, array, fields, nested
from bench.parsers.target import EITHER, REJECTED, Case, Target
from sprawl.edge.endpoints import ENDPOINTS
from sprawl.edge.request.endpoint import Endpoint
from sprawl.edge.schemas.requests import PublishBatch
from sprawl.limits import BODY_BYTES_MAX, PAYLOAD_BYTES_MAX

_ACKS: Final = {"ack_ids": ["a"]}
_OFFSETS: Final = [{"topic": "t", "partition": 0, "offset": 0}]
_JOB: Final = {"topic": "t", "json": 0}
_GROUP: Final = {"group_id": "t", "topic": "t"}

EXAMPLES: Final[dict[str, dict[str, Any]]] = {
    "publish": {"messages": [{"json": 0}]},
    "publish_transaction": {"messages": [_JOB]},
    "submit_job_batch": {"subscription": "t", "jobs": [_JOB], "then": _JOB},
    "put_subscription": {"topics": ["n#"]},
    "put_schedule": {"topic": "t", "json": 0, "cron": "0 0 1 1 *"},
    "seek": {"offsets": _OFFSETS},
    **dict.fromkeys(("ack", "nack", "extend", "term", "heartbeat"), _ACKS),
    "set_key_override": {"key": "k", "paused": True},
    "wait_for_jobs": {"jobs": [{"id": "x"}], "wait_s": 0},
    "signal_job": {"name": "s"},
    "apply_steps": {"jobs": [{"ack_id": "x"}]},
    "put_reply": {"json": 0},
    "receive_reply": {"secret": "s" * 16},
    "create_ticket": {"topics": ["n#"]},
    "purge_topic": {"below": [0]},
    "forget_promotion": {"topic": "t"},
    "update_copied_acls": {"cluster_id": "c"},
    "report_mirrors": {"topics": [{"topic": "n#", "partitions": [{"partition": 0}]}]},
    "put_mirror_offsets": {"offsets": _OFFSETS},
    "reset_offsets": {"offsets": _OFFSETS},
    "run_backup_step": {"step": "end"},
    "create_user": {"name": "t", "read": ["n#"]},
    "original_publish": {"topic": "t", "payload": ""},
    "original_subscribe": {"topics": ["n#"]},
    "original_unsubscribe": {"id": "t"},
    "original_make_group": _GROUP,
    "original_put_group": _GROUP,
    "original_commit": _GROUP | {"offset": 0},
    "original_put_offset": {"offset": 0},
    "set_store_tier": {"topic": "t", "tier": "disk"},
}
"""A valid body for each endpoint that has required fields. ``#`` stands for an item's number."""

_PLACEHOLDER: Final = "\0"
_Wrap = Callable[[Any], Any]
_Build = Callable[[int], bytes]


def cases() -> Iterator[Case]:
    """Yield the cases of all endpoints that take a body."""
    for endpoint in ENDPOINTS:
        if endpoint.request is not None:
            yield from _cases_of(endpoint)


def schema_of(endpoint: Endpoint) -> inspect.Type:
    """Return the type of an endpoint's JSON body."""
    return inspect.type_info(PublishBatch if endpoint.name == "publish" else endpoint.request)


def _cases_of(endpoint: Endpoint) -> Iterator[Case]:
    limit = BODY_BYTES_MAX if endpoint.implementation == "native" else endpoint.body_bytes_max

    def case(name: str, build: _Build, expected: Any) -> Case:
        send = partial(_send, endpoint, partial(build, limit - MARGIN_BYTES))
        return Case(f"{endpoint.name}/{name}", send, expected)

    yield case("oversized", lambda _: b" " * (limit + 1), (413,))
    # The legacy API ignores unknown fields.
    unknown = EITHER if endpoint.is_legacy else REJECTED
    yield case("too-deep", lambda size: b'{"x":%b}' % nested(size // 2), unknown)
    yield case("unknown-fields", partial(fields, b"0"), unknown)
    for path, kind, example, wrap in _places(schema_of(endpoint), EXAMPLES.get(endpoint.name, {})):
        for shape, build, expected in _shapes(kind, example):
            expected_here = EITHER if endpoint.is_legacy else expected
            yield case(f"{path[1:]}/{shape}", partial(_embed, wrap, build), expected_here)


def _send(endpoint: Endpoint, build: Callable[[], bytes], target: Target) -> int:
    path = re.sub(r"\{\w+\}", "t", endpoint.path.replace("replies/{id}", f"replies/{'0' * 64}"))
    headers = {}
    match endpoint.name:
        case "publish":
            headers["Content-Type"] = "application/vnd.sprawl.messages+json"
        case "submit_job_batch" | "put_subscription":
            path += target.unique_name()
        case "patch_subscription":
            path += target.unique_name()
            target.call("PUT", path, {"topics": ["t"]})
        case "create_user":
            target.send("DELETE", "/v1/users/t")
        case "edit_user" | "rotate_user":
            target.send("POST", "/v1/users", b'{"name":"t","read":["t"]}')
    return target.send(endpoint.method, path, build(), headers)


def _embed(wrap: _Wrap, build: _Build, size: int) -> bytes:
    document = orjson.dumps(wrap(_PLACEHOLDER)).replace(b"#", b"0")
    return document.replace(orjson.dumps(_PLACEHOLDER), build(size))


def _places(
    kind: inspect.Type, example: Any, path: str = "", wrap: _Wrap = lambda value: value
) -> Iterator[tuple[str, inspect.Type, Any, _Wrap]]:
    """Yield each value of a schema: its path, type and example, and the builder of the body around it."""
    match kind:
        case inspect.Metadata():
            yield from _places(kind.type, example, path, wrap)
        case inspect.UnionType():
            for member in kind.types:
                yield from _places(member, example, path, wrap)
        case inspect.StructType() | inspect.TypedDictType():
            others = example or {}
            for field in kind.fields:
                name = field.encode_name
                inner = partial(lambda name, value: wrap(others | {name: value}), name)
                yield from _places(field.type, others.get(name), f"{path}.{name}", inner)
        case inspect.ListType():
            yield path, kind, example, wrap
            first = example[0] if example else None
            for place in _places(kind.item_type, first, f"{path}[]", lambda item: wrap([item])):
                # One short string says nothing that the array of them does not.
                if not isinstance(place[1], inspect.StrType) or place[0] != f"{path}[]":
                    yield place
        case _:
            yield path, kind, example, wrap


def _shapes(kind: inspect.Type, example: Any) -> Iterator[tuple[str, _Build, Any]]:
    """Yield the name, builder and expected statuses of each extreme value of a type."""
    count = getattr(kind, "max_length", None)
    match kind:
        case inspect.ListType():
            item = orjson.dumps(example[0]) if example else _item_of(kind.item_type)
            yield "widest", partial(array, item, count=count), EITHER
            almost = partial(array, item, count=count and count - 1)
            yield "last-invalid", lambda size: almost(size)[:-1] + b",-1.5]", EITHER
            yield "beyond", partial(array, b"0"), EITHER if count is None else REJECTED
        case inspect.DictType():
            item = _item_of(kind.value_type).replace(b"#", b"")
            yield "widest", partial(fields, item, count=count), EITHER
            almost = partial(fields, item, count=count and count - 1)
            yield "last-invalid", lambda size: almost(size)[:-1] + b',"z":-1.5}', EITHER
            if count is not None:
                yield "beyond", partial(fields, item), REJECTED
        case inspect.AnyType():
            for name, build in VALUES.items():
                yield (
                    name,
                    lambda size, build=build: build(min(size, PAYLOAD_BYTES_MAX - 2)),
                    EITHER,
                )
        case inspect.StrType() if count is None or count > MARGIN_BYTES:
            yield "longest", lambda size: b'"%b"' % (b"a" * min(size, count or size)), EITHER


def _item_of(kind: inspect.Type) -> bytes:
    """Return a short valid value of a type."""
    match kind:
        case inspect.Metadata():
            return _item_of(kind.type)
        case inspect.UnionType():
            return _item_of(kind.types[0])
        case inspect.StrType():
            return b'"n#"'
        case inspect.StructType() | inspect.TypedDictType() | inspect.DictType():
            return b"{}"
        case _:
            return b"1"
