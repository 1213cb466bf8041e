"""Cases that combine several limits: publishes in each format, job batches, acks and settings."""

import json
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from aiokafka.record.default_records import DefaultRecordBatchBuilder
from msgspec import msgpack

from bench.api_node import ACCEPTED
from bench.parsers.documents import MARGIN_BYTES, VALUES, array, fields, numbered
from bench.parsers.target import REJECTED, Case, Target
from sprawl import limits
from tests.support.api.imports import IMPORT, SOURCE

_SIZE: Final = limits.BODY_BYTES_MAX - 4 * MARGIN_BYTES
_COUNT: Final = limits.BATCH_RECORDS_MAX
_MESSAGES: Final = "/v1/topics/wide/messages"
_BATCH: Final = "application/vnd.sprawl.messages+json"
_BINARY: Final = "application/x-sprawl-batch"
_ZSTD: Final = 4
_NDJSON: Final = "application/x-ndjson"


def cases() -> Iterator[Case]:
    """Yield the cases."""
    for name, build in _message_lists().items():
        batch = partial(lambda build: b'{"messages":[%b]}' % b",".join(build(b"")), build)
        lines = partial(lambda build: b"\n".join(build(b"")), build)
        yield _post(f"batch/{name}", _MESSAGES, batch, _BATCH)
        yield _post(f"ndjson/{name}", _MESSAGES, lines, _NDJSON)
        jobs = partial(lambda build: b",".join(build(b'"topic":"wide",')), build)
        atomic = partial(lambda jobs: b'{"messages":[%b]}' % jobs(), jobs)
        yield _post(f"transaction/{name}", "/v1/transactions", atomic)
        yield Case(f"job-batch/{name}", partial(_submit, jobs, 1), ACCEPTED)
    yield from _job_batches()
    yield from _lines_and_chunks()
    yield from _binary_batches()
    yield from _imports()
    for verb in ("ack", "term", "pull", "nack", "extend", "heartbeat"):
        yield Case(f"leases/{verb}", partial(_settle, verb), ACCEPTED)
    yield from _settings()


def _message_lists() -> dict[str, Callable[[bytes], list[bytes]]]:
    """Return builders of the messages of a full body. Their argument has further fields."""

    def two_values(build: Callable[[int], bytes], more: bytes) -> list[bytes]:
        return [b'{%b"json":%b}' % (more, build(_SIZE // 2 - MARGIN_BYTES))] * 2

    def many(rest: bytes, more: bytes) -> list[bytes]:
        return numbered(b'{%b"key":"#",%b}' % (more, rest), _SIZE, _COUNT)

    headers = fields(b'""', _SIZE, limits.RECORD_HEADERS_COUNT_MAX - 1)
    return {
        **{name: partial(two_values, build) for name, build in VALUES.items()},
        "keys": partial(many, b'"json":%b' % array(b"0", _SIZE // _COUNT - 64)),
        "headers": partial(many, b'"json":0,"headers":%b' % headers),
    }


def _post(
    name: str,
    path: str,
    build: Callable[[], bytes],
    content_type: str = "application/json",
    expected: Any = ACCEPTED,
) -> Case:
    headers = {"Content-Type": content_type}
    return Case(name, lambda target: target.send("POST", path, build(), headers), expected)


def _submit(jobs: Callable[[], bytes], levels: int, target: Target) -> int:
    target.call("PUT", "/v1/subscriptions/wide", {"topics": ["wide"]})
    body = b'{"subscription":"wide","jobs":[%b%b%b]}' % (
        b'{"jobs":[' * (levels - 1),
        jobs(),
        b"]}" * (levels - 1),
    )
    return target.send("PUT", f"/v1/job-batches/{target.unique_name()}", body)


def _job_batches() -> Iterator[Case]:
    def case(name: str, jobs: Callable[[], bytes], levels: int, expected: Any) -> Case:
        return Case(f"job-batch/{name}", partial(_submit, jobs, levels), expected)

    def large() -> bytes:
        return b",".join(_message_lists()["numbers"](b'"topic":"wide",'))

    def members(item: bytes, count: int | None) -> Callable[[], bytes]:
        return lambda: b",".join(numbered(item, _SIZE, count))

    depth, count = limits.JOB_BATCH_DEPTH_MAX, limits.JOB_BATCH_MEMBERS_MAX
    yield case("deepest", large, depth, ACCEPTED)
    yield case("too-deep", large, depth + 1, (413,))
    yield case("million-levels", bytes, 1_000_000, (413,))
    final = b'{"jobs":[],"then":{"topic":"wide","key":"#","json":0}}'
    yield case("final-jobs", members(final, count - depth), depth - 1, ACCEPTED)
    yield case("too-many-members", members(b'{"jobs":[]}', None), depth - 1, (413,))


def _lines_and_chunks() -> Iterator[Case]:
    def lines(line: bytes, count: int | None = None) -> Callable[[], bytes]:
        return lambda: b"\n".join(numbered(line, _SIZE, count))

    most = limits.LINES_COUNT_MAX
    yield _post("ndjson/most-lines", _MESSAGES, lines(b'{"key":"#","json":0}', most), _NDJSON)
    keyed = lines(b'{"idempotency_key":"#","json":0}', most)
    yield _post("ndjson/idempotency-keys", _MESSAGES, keyed, _NDJSON)
    yield _post("ndjson/invalid-lines", _MESSAGES, lines(b"x", most), _NDJSON)
    yield _post("ndjson/blank-lines", _MESSAGES, lines(b""), _NDJSON)
    yield _post("ndjson/streamed-lines", _MESSAGES, lines(b"x", 4 * most), _NDJSON)
    for name, build in VALUES.items():
        yield _post(f"single/{name}", _MESSAGES, partial(build, limits.PAYLOAD_BYTES_MAX - 2))

    def chunked(path: str, count: int, target: Target) -> int:
        body = b"1\r\n \r\n" * count + b"2\r\n{}\r\n0\r\n\r\n"
        return target.send("POST", path, body, {"Transfer-Encoding": "chunked"})

    yield Case("chunks/publish", partial(chunked, _MESSAGES, 2_000_000), ACCEPTED)
    pull = "/v1/subscriptions/t:pull"
    yield Case("chunks/pull", partial(chunked, pull, 1_000_000), ACCEPTED)
    yield Case("chunks/too-many", partial(chunked, pull, 4_000_000), (413,))


def dense_batch(codec: int, count: int, headers_count: int, value_bytes: int = 0) -> bytes:
    """Return a record batch of ``count`` equal records, whose headers are as short as possible."""
    builder = DefaultRecordBatchBuilder(2, codec, 0, -1, -1, -1, limits.INFLATED_BYTES_MAX)
    headers = [("h", None)] * headers_count
    for offset in range(count):
        builder.append(offset, None, None, bytes(value_bytes), headers)
    return bytes(builder.build())


def _binary_batches() -> Iterator[Case]:
    def case(name: str, build: Callable[[], bytes], copies: int, expected: Any) -> Case:
        return _post(f"binary/{name}", _MESSAGES, lambda: build() * copies, _BINARY, expected)

    headers = partial(dense_batch, _ZSTD, _COUNT, limits.RECORD_HEADERS_COUNT_MAX)
    yield case("most-headers", headers, 6, ACCEPTED)
    yield case("too-many-headers", headers, 60, (413,))
    large = partial(dense_batch, _ZSTD, 63, 0, limits.MIB - 64)
    yield case("most-bytes", large, 2, ACCEPTED)
    yield case("too-many-bytes", large, 100, (413,))
    yield case("most-batches", partial(dense_batch, 0, 1, 0), _COUNT, ACCEPTED)

    def extended(count: int, target: Target) -> int:
        headers = {"Content-Type": _BINARY, "Prefer": "extended-records"}
        return target.send("POST", _MESSAGES, dense_batch(_ZSTD, count, 100_000) * 2, headers)

    yield Case("binary/extended/most-headers", partial(extended, 20), ACCEPTED)
    yield Case("binary/extended/too-many-headers", partial(extended, 160), (413,))


def _imports() -> Iterator[Case]:
    def send(count: int, headers_count: int, target: Target) -> int:
        path = f"/v1/topics/{target.unique_name()}"
        target.call("PUT", path, {"mirror": SOURCE})
        headers = [("h", None)] * headers_count
        records = [(offset, 0, None, b"", headers) for offset in range(count)]
        body = msgpack.encode((0, 0, count, 0, records))
        return target.send("POST", f"{path}/messages?partition=0", body, IMPORT)

    most = limits.IMPORT_RECORDS_MAX
    yield Case("import/most-records", partial(send, most, 36), ACCEPTED)
    yield Case("import/too-many-records", partial(send, 10 * most, 0), REJECTED)


def _settle(verb: str, target: Target) -> int:
    """Lease the most messages that one request can name, and send a result or progress for each."""
    name, count = target.unique_name(), limits.PULL_MESSAGES_MAX
    path = f"/v1/subscriptions/{name}"
    target.call("PUT", f"/v1/topics/{name}", {})
    target.call("PUT", path, {"topics": [name], "history": True})
    body = b'{"messages":%b}' % array(b'{"json":0}', _SIZE, count)
    target.send("POST", f"/v1/topics/{name}/messages", body, {"Content-Type": _BATCH})
    pull = {"max": count, "max_bytes": limits.READ_BYTES_MAX, "wait_s": 10}
    ack_ids = [one["ack_id"] for one in target.call("POST", f"{path}:pull", pull)["messages"]]
    request: dict[str, object] = {"ack_ids": ack_ids}
    if verb == "heartbeat":
        request |= {"progress": [[[]] * 10] * len(ack_ids), "lease_s": 60}
    elif verb in {"ack", "term", "pull"}:
        request["outputs"] = [{"json": [[]] * 40}] * len(ack_ids)
    return target.send("POST", f"{path}:{verb}", json.dumps(request, separators=",:").encode())


def _settings() -> Iterator[Case]:
    def put(name: str, kind: str, document: object, expected: Any) -> Case:
        def send(target: Target) -> int:
            path = f"/v1/{kind}/{target.unique_name()}"
            return target.send("PUT", path, json.dumps(document).encode())

        return Case(name, send, expected)

    def cron(name: str, text: str, expected: Any) -> Case:
        schedule = {"topic": "t", "json": 0, "cron": text, "timezone": "Australia/Lord_Howe"}
        return put(f"cron/{name}", "schedules", schedule, expected)

    yield cron("longest", ",".join(["0-59"] * 48) + " * 29 2 *", ACCEPTED)
    yield cron("never", "* * 31 2 *", REJECTED)
    patterns = [".".join(["*"] * 120 + [f"n{number}"]) for number in range(200)]
    yield put("patterns/deepest", "subscriptions", {"topics": patterns}, ACCEPTED)

    def import_users(target: Target) -> int:
        rules = (f"token n{number} read=t sha256={number:064x}" for number in range(10_000))
        document = {"rules": "\n".join(rules)}
        return target.send("POST", "/v1/users:import", json.dumps(document).encode())

    yield Case("users/import", import_users, ACCEPTED)
