"""Worker-process handlers that build, upload and verify the segments of a window.

The objects of the latest build stay in the worker, so their bytes never enter the node process. A
request for any other object, for example after a worker restart, raises ObjectNotFound.
"""

import hashlib
import threading
from collections.abc import Mapping
from typing import Final

import msgspec

from sprawl._native import SegmentManifest, build_segments
from sprawl.clock import SystemClock
from sprawl.cloud.read.worker import SegmentReadHandlers
from sprawl.cloud.store.layout import SUBSCRIPTIONS_KEY, manifest_key, topics_key
from sprawl.cloud.store.worker import ObjectHandlers, deadline_of
from sprawl.errors import ObjectDamaged, ObjectNotFound
from sprawl.limits import MANIFEST_PART_BYTES, REVISION_SLOT_BYTES_MAX
from sprawl.worker.work import Call, Handler, Response

Topics = list[tuple[int, str | None, list[tuple[int, int]]]]
"""Per topic: id, name (None if purged), and TTL history as (effective from in ns, seconds)."""

_RevisionRequest = tuple[bytes, Topics, list[tuple[tuple[int, int], bytes]]]


def handlers() -> Mapping[str, Handler]:
    """Return all of the cloud tier's worker handlers, by request name."""
    objects = ObjectHandlers()
    return {
        **objects.handlers(),
        **SegmentBuildHandlers(objects).handlers(),
        **SegmentReadHandlers(objects).handlers(),
    }


class SegmentBuildHandlers:
    """Converts a log window to objects in the worker process, and holds them for upload."""

    def __init__(self, objects: ObjectHandlers) -> None:
        self._object_handlers: Final = objects
        self._clock = SystemClock()
        self._lock = threading.Lock()
        self._built_objects: Mapping[str, tuple[bytes, str]] = {}

    def handlers(self) -> Mapping[str, Handler]:
        """Return the handlers by request name."""
        return {
            "segments.build": self.build,
            "segments.put": self.put,
            "segments.check": self.check,
            "segments.revise": self.revise,
        }

    def build(self, call: Call) -> Response:
        """Convert one sealed log window to Parquet segments, replacing the objects held so far.

        The request body is the topics as JSON, topic states, subscription states and the log
        entries. ``topics_bytes``, ``states_bytes`` and ``subscriptions_bytes`` are the sizes of the
        first three. The optional ``covered`` and ``epoch`` are passed to ``build_segments``.

        The response has ``covers``, ``objects`` (key, size and hex SHA-256, in upload order) and
        ``manifests`` (their sizes). Its body is the concatenated manifests.
        """
        body = memoryview(call.body).toreadonly()
        topics_end = msgspec.convert(call.members["topics_bytes"], int)
        states_end = topics_end + msgspec.convert(call.members["states_bytes"], int)
        window_at = states_end + msgspec.convert(call.members["subscriptions_bytes"], int)
        topics = msgspec.json.decode(body[:topics_end], type=Topics)
        covered = msgspec.convert(call.members.get("covered", []), list[tuple[int, int]])
        epoch = msgspec.convert(call.members.get("epoch", 0), int)
        covers, built = build_segments([body[window_at:]], topics, covered, epoch)
        objects: dict[str, bytes] = {}
        manifests = [data for data, _ in built]
        for manifest, data in built:
            key = SegmentManifest(manifest).key
            objects[key] = data
            objects[manifest_key(key)] = manifest
        if objects:
            first = next(iter(objects))
            objects[SUBSCRIPTIONS_KEY] = bytes(body[states_end:window_at])
            # Uploaded last: its presence tells offline readers that the build is complete.
            objects[topics_key(first)] = bytes(body[topics_end:states_end])
        sums = {key: hashlib.sha256(data).hexdigest() for key, data in objects.items()}
        with self._lock:
            self._built_objects = {key: (data, sums[key]) for key, data in objects.items()}
        members = {
            "covers": covers,
            "objects": [(key, len(data), sums[key]) for key, data in objects.items()],
            "manifests": [len(data) for data in manifests],
        }
        return Response(members, b"".join(manifests))

    def put(self, call: Call) -> Response:
        """Upload the object ``key`` from the latest ``build`` call under ``prefix``.

        Raises ObjectNotFound if the build has no such object or its hash differs from ``sha256``.
        """
        prefix, key, data, _ = self._object(call)
        self._object_handlers.store.put(prefix + key, data, deadline_of(call, self._clock))
        return Response()

    def check(self, call: Call) -> Response:
        """Download an object uploaded by ``put``, and report in ``is_equal`` whether it matches."""
        prefix, key, data, sha256 = self._object(call)
        try:
            stored = self._object_handlers.store.get(prefix + key, deadline_of(call, self._clock))
        except ObjectNotFound:
            return Response({"is_equal": False})
        is_equal = len(stored) == len(data) and hashlib.sha256(stored).hexdigest() == sha256
        return Response({"is_equal": is_equal})

    def revise(self, call: Call) -> Response:
        """Copy a segment to ``key`` without its obsolete rows, verify it and return its manifest.

        The body has the old manifest, its topics and the obsolete offsets. Nothing is uploaded or
        returned if none of them can be removed, or if a slot's manifest would not fit one log entry.
        """
        encoded, topics, obsolete = msgspec.msgpack.decode(call.body, type=_RevisionRequest)
        prefix, key = (msgspec.convert(call.members[name], str) for name in ("prefix", "key"))
        old, store, deadline = (
            SegmentManifest(encoded),
            self._object_handlers.store,
            deadline_of(call, self._clock),
        )
        manifest, data = old.rewrite(store.get(prefix + old.key, deadline), topics, obsolete, key)
        new = SegmentManifest(manifest)
        slot_bytes = max(sum(map(len, parts)) for _, parts in new.slots(MANIFEST_PART_BYTES))
        if (obsolete and new.records == old.records) or slot_bytes > REVISION_SLOT_BYTES_MAX:
            return Response()
        store.put(prefix + key, data, deadline)
        if store.get(prefix + key, deadline) != data:
            raise ObjectDamaged(f"{key} differs from what was uploaded")
        return Response(body=manifest)

    def _object(self, call: Call) -> tuple[str, str, bytes, str]:
        key = msgspec.convert(call.members["key"], str)
        wanted = msgspec.convert(call.members.get("sha256", ""), str)
        with self._lock:
            data, sha256 = self._built_objects.get(key, (None, ""))
        # A rebuild keeps the object's name but may omit records that have expired since.
        if data is None or wanted not in ("", sha256):
            raise ObjectNotFound(f"{key} is not part of the worker's current build")
        return msgspec.convert(call.members["prefix"], str), key, data, sha256
