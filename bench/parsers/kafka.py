"""Cases for every Kafka API that the node advertises, derived from the schema of its latest version.

Each array in turn gets the most items that a request may have: all distinct, or all naming the same
topic or the partitions of one. The outer arrays are also sent by a user without rights.
A response counts as status 200, whatever its error codes are.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final
from uuid import UUID

from kio.index import load_request_schema

from bench.api_node import ACCEPTED, TIMEOUT_S
from bench.parsers.documents import MARGIN_BYTES
from bench.parsers.messages import dense_batch
from bench.parsers.target import CLOSED, SAMPLE_RATIO, Case, Target
from sprawl import limits
from sprawl.kafka.codec import Field, encode_struct, fields_of
from sprawl.kafka.topic_ids import topic_uuid
from tests.support.kafka.wire import PRODUCE, Wire, batch, frame, padded, produce_batches

_API_VERSIONS: Final = 18
_GZIP, _ZSTD = 1, 4
# The arrays around the one that is filled have an item each.
_COUNT: Final = limits.KAFKA_REQUEST_ITEMS_MAX - 8
_NAME_LENGTH: Final = (limits.BODY_BYTES_MAX - MARGIN_BYTES) // _COUNT // 4
# Values that take a request past the checks before its items.
_VALUES: Final[dict[str, object]] = {
    "acks": -1,
    "resource_type": 2,
    "num_partitions": 1,
    "replication_factor": -1,
    "generation_id": -1,
    "generation_id_or_member_epoch": -1,
    "current_leader_epoch": -1,
    "replica_id": -1,
    "partition_max_bytes": limits.MIB,
    "max_bytes": limits.MIB,
    "allow_auto_topic_creation": False,
    "validate_only": True,
}
_PARTITIONS: Final = frozenset({"partition", "partition_index", "index"})


def cases(target: Target) -> Iterator[Case]:
    """Yield the cases of the APIs that ``target`` lists."""
    with Wire(target.kafka_port) as wire:
        apis = wire.call(_API_VERSIONS, 0, {}).api_keys
    for api in apis:
        schema: Any = load_request_schema(api.api_key, api.max_version)
        name = f"kafka/{schema.__name__.removesuffix('Request')}"
        paths = list(_array_paths(schema))
        for path in paths:
            for shape, is_distinct in (("distinct", True), ("repeated", False)):
                yield _array_case(f"{name}/{'.'.join(path)}/{shape}", schema, path, is_distinct)
            if len(path) == 1:
                yield _array_case(f"{name}/{path[0]}/denied", schema, path, True, is_guest=True)
        if paths:
            send = partial(_send_array, schema, paths[0], 2 * _COUNT, False)
            yield Case(f"{name}/too-many-items", send, (*ACCEPTED, CLOSED))
        if name == "kafka/CreateTopics":
            send = partial(_send_array, schema, paths[0], limits.KAFKA_CREATE_TOPICS_MAX, True)
            yield Case(f"{name}/most-topics", send, ACCEPTED)
    yield from _produce_cases()


def _array_case(
    name: str, schema: Any, path: tuple[str, ...], is_distinct: bool, *, is_guest: bool = False
) -> Case:
    send, send_sample = (
        partial(_send_array, schema, path, count, is_distinct, is_guest=is_guest)
        for count in (_COUNT, _COUNT // SAMPLE_RATIO)
    )
    return Case(name, send, ACCEPTED, send_sample)


def _array_paths(struct: Any) -> Iterator[tuple[str, ...]]:
    for field in fields_of(struct):
        if field.is_array and field.tag is None:
            yield (field.name,)
            if not isinstance(field.kind, str):
                yield from ((field.name, *rest) for rest in _array_paths(field.kind))


def _scalar(field: Field, number: int | None, topic_id: UUID) -> object:
    """Return a field's value in the distinct item ``number``, or with None in a repeated one."""
    if field.name in _VALUES:
        return _VALUES[field.name]
    if field.kind == "string" and (field.is_array or not field.is_nullable or field.name == "name"):
        return "wide" if number is None else f"n{number:0{_NAME_LENGTH}}"
    if field.kind == "uuid":
        return topic_id if number is None else UUID(int=number + 1)
    if field.name in _PARTITIONS or (field.is_array and field.kind in {"int32", "int64"}):
        return number or 0
    return 0 if field.is_array else field.default


def _struct(struct: Any, number: int | None, topic_id: UUID) -> dict[str, Any]:
    scalars = (one for one in fields_of(struct) if isinstance(one.kind, str) and not one.is_array)
    return {one.name: _scalar(one, number, topic_id) for one in scalars if one.tag is None}


def _fill(
    struct: Any, path: tuple[str, ...], count: int, is_distinct: bool, topic_id: UUID
) -> dict[str, Any]:
    """Return the fields of a struct whose array at ``path`` has ``count`` items."""
    field = next(one for one in fields_of(struct) if one.name == path[0])
    items: list[Any]
    if path[1:]:
        items = [_fill(field.kind, path[1:], count, is_distinct, topic_id)]
    elif isinstance(field.kind, str):
        items = [_scalar(field, at if is_distinct else None, topic_id) for at in range(count)]
    else:
        same = _struct(field.kind, None, topic_id)
        if is_distinct:
            first = _struct(field.kind, 1, topic_id)
            varying = [
                one for one in fields_of(field.kind) if same.get(one.name) != first.get(one.name)
            ]
            items = [
                same | {one.name: _scalar(one, at, topic_id) for one in varying}
                for at in range(count)
            ]
        else:
            items = [encode_struct(field.kind, same)] * count
    return _struct(struct, None, topic_id) | {field.name: items}


def _exchange(target: Target, build: Callable[[UUID], bytes], *, is_guest: bool = False) -> int:
    """Send the frame that ``build`` makes from the id of the topic ``wide``, and skip its response."""
    request = build(topic_uuid(target.wide_topic_id))
    with Wire(target.kafka_port) as wire:
        wire.socket.settimeout(TIMEOUT_S)
        assert not wire.login(target.guest_token if is_guest else target.token).error_code
        target.response = wire.exchange_raw(request[4:])
    return 200


def _send_array(
    schema: Any,
    path: tuple[str, ...],
    count: int,
    is_distinct: bool,
    target: Target,
    *,
    is_guest: bool = False,
) -> int:
    fill = partial(_fill, schema, path, count, is_distinct)
    key, version = schema.__api_key__, schema.__version__
    return _exchange(
        target, lambda topic_id: frame(key, version, fill(topic_id)), is_guest=is_guest
    )


def _produce_cases() -> Iterator[Case]:
    def case(name: str, build: Callable[[], bytes], count: int) -> Case:
        def request(_: UUID) -> bytes:
            records = build()
            batches = [(number % limits.PARTITIONS_MAX, records) for number in range(count)]
            return frame(PRODUCE, 9, produce_batches("wide", batches))

        return Case(f"kafka/Produce/{name}", partial(_exchange, build=request), ACCEPTED)

    yield case("most-batches", partial(batch, b""), _COUNT)
    yield case("most-records", lambda: batch(*[b""] * limits.BATCH_RECORDS_MAX), 1_000)
    for name, codec in (("gzip", _GZIP), ("zstd", _ZSTD)):
        yield case(f"most-headers/{name}", partial(dense_batch, codec, 20, 100_000), 4)
        yield case(f"too-many-headers/{name}", partial(dense_batch, codec, 160, 100_000), 4)
        yield case(f"most-bytes/{name}", partial(dense_batch, codec, 63, 0, limits.MIB - 64), 4)

    def oversized(_: UUID) -> bytes:
        return padded(frame(PRODUCE, 9, {}), limits.KAFKA_REQUEST_BYTES_MAX + 1)

    yield Case("kafka/Produce/oversized", partial(_exchange, build=oversized), (CLOSED,))
