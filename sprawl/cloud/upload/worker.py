"""Worker-process handlers that build, upload and verify the segments of a window.

Built objects stay in the worker until they are verified, so their bytes never enter the node
process. A request for any other object, for example after a worker restart, raises ObjectNotFound.
"""

import os
import threading
from collections.abc import Mapping
from functools import partial
from typing import Final

import msgspec

from sprawl._native import SegmentManifest, build_segments, state_pack
from sprawl.cloud.merge.worker import MergeHandlers
from sprawl.cloud.read.worker import SegmentReadHandlers
from sprawl.cloud.store.layout import manifest_key, pack_values, topics_key
from sprawl.cloud.store.objects import Bytes, put_and_verify
from sprawl.cloud.store.transaction_index import BuildTransactions, encode_index, find_commits
from sprawl.cloud.store.worker import ObjectHandlers, deadline_of
from sprawl.cloud.upload.log_reader import read_stored_ranges
from sprawl.common.native_types import UploadContext
from sprawl.errors import ObjectNotFound
from sprawl.limits import MANIFEST_PART_BYTES, REVISION_SLOT_BYTES_MAX, SLOTS_COUNT
from sprawl.log.store.payloads import StoredRanges
from sprawl.system.clock import SystemClock
from sprawl.util.decoding import prepared
from sprawl.worker.heap import HeapTrimmer
from sprawl.worker.pacing import Pacer, native_yield_point
from sprawl.worker.work import Call, Handler, Response

Topics = list[tuple[int, str | None, list[tuple[int, int]]]]
"""Per topic: id, name (None if purged), and TTL history as (effective from in ns, seconds)."""

_OffsetRanges = list[tuple[int, int, int, int]]
_Retention = tuple[list[tuple[int, int, int]], list[tuple[int, int]], _OffsetRanges]
_Removals = list[tuple[int, ...]]
_RevisionRequest = tuple[bytes, Topics, list[tuple[tuple[int, int], bytes]], _Removals]


def handlers() -> Mapping[str, Handler]:
    """Return all of the cloud tier's worker handlers, by request name."""
    objects, heap = ObjectHandlers(), HeapTrimmer()
    segments = {
        **SegmentBuildHandlers(objects).handlers(),
        **MergeHandlers(objects).handlers(),
        **SegmentReadHandlers(objects).handlers(),
    }

    def using_heap(handler: Handler, call: Call) -> Response:
        heap.postpone()
        return handler(call)

    return {
        **objects.handlers(),
        **{name: partial(using_heap, handler) for name, handler in segments.items()},
    }


class _BuildRequest(msgspec.Struct):
    """The fields of ``segments.build``. Builds are identified by their window's first LSN.

    ``covered``, ``epoch`` and ``slots`` are passed to ``build_segments``.
    """

    window: int
    keep: list[int]
    topics_bytes: int
    states_bytes: int
    retention_bytes: int = 0
    aborted_bytes: int = 0
    transactions_bytes: int | None = None
    has_file_ranges: bool = False
    pacing_generation: int = 0
    cpu_percent: int = 100
    covered: list[tuple[int, int]] = []
    epoch: int = 0
    slots: list[int] | None = None
    compresses_lightly: bool = False


class _TransferRequest(msgspec.Struct):
    """The fields of ``segments.put`` and ``segments.check``."""

    prefix: str
    window: int
    key: str
    pacing_generation: int = 0
    cpu_percent: int = 100


class _BuiltObject(msgspec.Struct):
    data: Bytes
    crc32c: int | None = None
    """The checksum that the store verified during the last upload."""


class SegmentBuildHandlers:
    """Converts log windows to objects in the worker process, and holds them for upload."""

    def __init__(self, objects: ObjectHandlers) -> None:
        self._object_handlers: Final = objects
        self._clock = SystemClock()
        self._pacer: Final = Pacer()
        # Revisions delay the commits of uploads, so they are limited in number instead of paced.
        self._rewrite_limit: Final = threading.Semaphore(max(1, (os.process_cpu_count() or 1) // 2))
        self._builds: Final[dict[int, dict[str, _BuiltObject]]] = {}

    def handlers(self) -> Mapping[str, Handler]:
        """Return the handlers by request name."""
        return {
            "segments.build": self.build,
            "segments.put": self.put,
            "segments.check": self.check,
            "segments.revise": self.revise,
            "segments.expedite": self.expedite,
        }

    def build(self, call: Call) -> Response:
        """Convert one sealed log window to Parquet segments, and discard the builds not in ``keep``.

        The request body is the start offsets, retention classes and settled ranges, the topics as JSON,
        their states,
        the aborted ranges, the entries for the transaction index, and the log entries or, with
        ``has_file_ranges``, their ``StoredRanges``.
        Ranges are MessagePack. The response has ``covers``, ``objects`` (key and size, in upload
        order) and ``manifests`` (their sizes). Its body is the concatenated manifests.
        """
        request = msgspec.convert(call.members, prepared(_BuildRequest))
        for window in set(self._builds).difference(request.keep):
            self._builds.pop(window, None)
        body = memoryview(call.body).toreadonly()
        packed, body = body[: request.retention_bytes], body[request.retention_bytes :]
        starts, classes, settled = (
            msgspec.msgpack.decode(packed, type=prepared(_Retention)) if packed else ([], [], [])
        )
        states_end = request.topics_bytes + request.states_bytes
        topics = msgspec.json.decode(body[: request.topics_bytes], type=prepared(Topics))
        aborted_end = states_end + request.aborted_bytes
        transactions_end = aborted_end + (request.transactions_bytes or 0)
        packed, rest = body[states_end:aborted_end], body[transactions_end:]
        aborted = msgspec.msgpack.decode(packed, type=prepared(_OffsetRanges)) if packed else []
        stored = (
            msgspec.msgpack.decode(rest, type=prepared(StoredRanges))
            if request.has_file_ranges
            else None
        )
        context = UploadContext(
            epoch=request.epoch,
            covered=request.covered,
            slots=request.slots,
            aborted=aborted,
            start_offsets=starts,
            classes=classes,
            settled=settled,
            compresses_lightly=request.compresses_lightly,
            uses_xxh3=True,
        )
        with self._pacer.bulk_work(request.pacing_generation, request.cpu_percent):
            parts = [read_stored_ranges(stored) if stored else rest]
            covers, built = build_segments(parts, topics, context, native_yield_point())
        objects: dict[str, _BuiltObject] = {}
        for encoded, data in built:
            manifest = SegmentManifest(encoded)
            objects[manifest.key] = _BuiltObject(memoryview(data))
            objects[manifest_key(manifest.key)] = _BuiltObject(encoded)
        if objects:
            # Uploaded last: its presence tells offline readers that the build is complete.
            states = bytes(body[request.topics_bytes : states_end])
            if request.transactions_bytes is not None:
                states += _pack_transaction_index(
                    request, bytes(body[aborted_end:transactions_end])
                )
            objects[topics_key(next(iter(objects)))] = _BuiltObject(states)
        members = {
            "covers": covers,
            "objects": [(key, len(one.data)) for key, one in objects.items()],
            "manifests": [len(encoded) for encoded, _ in built],
        }
        if call.left_s:
            # Otherwise the node has given up, and this could replace the result of its retry.
            self._builds[request.window] = objects
        return Response(members, b"".join(encoded for encoded, _ in built))

    def put(self, call: Call) -> Response:
        """Upload the object ``key`` of a window's build under ``prefix``."""
        request, built = self._find_object(call)
        store, deadline = self._object_handlers.store, deadline_of(call, self._clock)
        key = request.prefix + request.key
        with self._pacer.bulk_work(request.pacing_generation, request.cpu_percent):
            built.crc32c = store.put_unverified(key, built.data, deadline)
        return Response()

    def check(self, call: Call) -> Response:
        """Verify an uploaded object, report the result in ``is_equal``, and free it if equal."""
        request, built = self._find_object(call)
        store, deadline = self._object_handlers.store, deadline_of(call, self._clock)
        key = request.prefix + request.key
        try:
            with self._pacer.bulk_work(request.pacing_generation, request.cpu_percent):
                is_equal = store.has_content(key, built.data, deadline, crc32c=built.crc32c)
        except ObjectNotFound:
            is_equal = False
        if is_equal and (objects := self._builds.get(request.window, {})).get(request.key) is built:
            objects.pop(request.key, None)
        return Response({"is_equal": is_equal})

    def expedite(self, call: Call) -> Response:
        """Stop pacing the requests up to ``generation``."""
        self._pacer.expedite(msgspec.convert(call.members["generation"], int))
        return Response()

    def revise(self, call: Call) -> Response:
        """Copy a segment to ``key`` without some rows, verify it and return its manifest.

        The body has the old manifest, its topics, the obsolete offsets and the removals. If nothing
        is uploaded, the response has only a ``reason``.
        """
        encoded, topics, obsolete, removals = msgspec.msgpack.decode(
            call.body, type=prepared(_RevisionRequest)
        )
        prefix, key = (msgspec.convert(call.members[name], str) for name in ("prefix", "key"))
        old, store, deadline = (
            SegmentManifest(encoded),
            self._object_handlers.store,
            deadline_of(call, self._clock),
        )
        has_live_rows = any(live for _, _, live, _ in old.usage(removals)[0])
        data = store.get(prefix + old.key, deadline) if has_live_rows else b""
        with self._rewrite_limit, self._pacer.bulk_work():
            manifest, data = old.rewrite(data, topics, obsolete, key, removals)
        new = SegmentManifest(manifest)
        slot_bytes = max(sum(map(len, parts)) for _, parts in new.slots(MANIFEST_PART_BYTES))
        if obsolete and new.records == old.records:
            return Response({"reason": "its obsolete rows are already gone"})
        if slot_bytes > REVISION_SLOT_BYTES_MAX:
            return Response(
                {"reason": f"a slot's manifest would exceed {REVISION_SLOT_BYTES_MAX} bytes"}
            )
        put_and_verify(store, prefix + key, data, deadline)
        return Response(body=manifest)

    def _find_object(self, call: Call) -> tuple[_TransferRequest, _BuiltObject]:
        request = msgspec.convert(call.members, prepared(_TransferRequest))
        if (built := self._builds.get(request.window, {}).get(request.key)) is None:
            raise ObjectNotFound(f"{request.key} is not part of the worker's current builds")
        return request, built


def _pack_transaction_index(request: _BuildRequest, entries: bytes) -> bytes:
    slots = range(SLOTS_COUNT) if request.slots is None else set(request.slots)
    index = BuildTransactions(find_commits(entries, slots))
    keys = encode_index(index if entries else None)
    return pack_values(map(bytes, state_pack([(key, None) for key in keys])))
