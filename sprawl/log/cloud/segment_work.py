"""The cloud tier's work in the worker process: builds the segments of a window, puts and checks them.

In: requests ``segments.*`` of ``host.py``, and ``objects.*`` for ``work.py``. Out: their answers. Invariants: the objects of the last
build are kept here until the next one, so that their bytes cross to the node's process never; a
request for an object that is not kept is ObjectNotFound, as after a new start of the worker.
"""

import hashlib
import threading
from collections.abc import Mapping
from typing import Final

import msgspec

from sprawl._native import SegmentManifest, build_segments
from sprawl.clock import SystemClock
from sprawl.errors import ObjectNotFound
from sprawl.log.cloud.layout import SUBSCRIPTIONS_KEY, manifest_key, topics_key
from sprawl.log.cloud.reading import SegmentReads
from sprawl.log.cloud.work import ObjectWork, deadline_of
from sprawl.worker.work import Answer, Call, Handler

Topics = list[tuple[int, str | None, list[tuple[int, int]]]]
"""Id, name (None: gone for good), lifetimes as (from which append time on in ns, seconds)."""


def handlers() -> Mapping[str, Handler]:
    """All that the worker does for the cloud tier."""
    objects = ObjectWork()
    return {
        **objects.handlers(),
        **SegmentWork(objects).handlers(),
        **SegmentReads(objects).handlers(),
    }


class SegmentWork:
    """The last build."""

    def __init__(self, objects: ObjectWork) -> None:
        self._objects: Final = objects
        self._clock = SystemClock()
        self._lock = threading.Lock()
        self._kept: Mapping[str, tuple[bytes, str]] = {}

    def handlers(self) -> Mapping[str, Handler]:
        """What each name does."""
        return {
            "segments.build": self.build,
            "segments.put": self.put,
            "segments.check": self.check,
        }

    def build(self, call: Call) -> Answer:
        """Builds what one window gives; ``topics_bytes``, ``states_bytes``, ``subscriptions_bytes``.

        ``covered`` and ``epoch`` as ``build_segments`` has them, if anything lies in the cloud or another led.

        The body: topics as JSON, their states, those of subscriptions, the window. The answer:
        ``covers``, ``objects`` (key, bytes, SHA-256 in hex) in the order in which they are to be put,
        ``manifests`` (bytes of each); the body: the manifests.
        """
        body = memoryview(call.body).toreadonly()
        topics_end = msgspec.convert(call.members["topics_bytes"], int)
        states_end = topics_end + msgspec.convert(call.members["states_bytes"], int)
        window_at = states_end + msgspec.convert(call.members["subscriptions_bytes"], int)
        topics = msgspec.json.decode(body[:topics_end], type=Topics)
        covered = msgspec.convert(call.members.get("covered", []), list[tuple[int, int]])
        epoch = msgspec.convert(call.members.get("epoch", 0), int)
        covers, built = build_segments([body[window_at:]], topics, covered, epoch)
        kept: dict[str, bytes] = {}
        manifests = [data for data, _ in built]
        for manifest, data in built:
            key = SegmentManifest(manifest).key
            kept[key] = data
            kept[manifest_key(key)] = manifest
        if kept:
            first = next(iter(kept))
            kept[SUBSCRIPTIONS_KEY] = bytes(body[states_end:window_at])
            # The last of all: whoever reads the bucket alone sees by it that the build is whole.
            kept[topics_key(first)] = bytes(body[topics_end:states_end])
        sums = {key: hashlib.sha256(data).hexdigest() for key, data in kept.items()}
        with self._lock:
            self._kept = {key: (data, sums[key]) for key, data in kept.items()}
        members = {
            "covers": covers,
            "objects": [(key, len(data), sums[key]) for key, data in kept.items()],
            "manifests": [len(data) for data in manifests],
        }
        return Answer(members, b"".join(manifests))

    def put(self, call: Call) -> Answer:
        """``prefix``, ``key``, ``sha256``: stores an object of the build; ObjectNotFound where it is another one there."""
        prefix, key, data, _ = self._object(call)
        self._objects.store.put(prefix + key, data, deadline_of(call, self._clock))
        return Answer()

    def check(self, call: Call) -> Answer:
        """As ``put``; the answer says whether what is there ``is_equal``."""
        prefix, key, data, sha256 = self._object(call)
        try:
            stored = self._objects.store.get(prefix + key, deadline_of(call, self._clock))
        except ObjectNotFound:
            return Answer({"is_equal": False})
        is_equal = len(stored) == len(data) and hashlib.sha256(stored).hexdigest() == sha256
        return Answer({"is_equal": is_equal})

    def _object(self, call: Call) -> tuple[str, str, bytes, str]:
        key = msgspec.convert(call.members["key"], str)
        wanted = msgspec.convert(call.members.get("sha256", ""), str)
        with self._lock:
            data, sha256 = self._kept.get(key, (None, ""))
        # A window that is built again may leave out what is over by then, under the same name.
        if data is None or wanted not in ("", sha256):
            raise ObjectNotFound(f"{key} is of no build that the worker has")
        return msgspec.convert(call.members["prefix"], str), key, data, sha256
