"""Worker-process handlers that write the outputs of a merge, one segment per request."""

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import msgspec

from sprawl._native import SegmentManifest, SegmentMerge
from sprawl.cloud.merge.manifest_trim import trim_manifest
from sprawl.cloud.merge.messages import PlanRequest, WriteRequest
from sprawl.cloud.store.layout import manifest_key, trash_key
from sprawl.cloud.store.objects import put_and_verify
from sprawl.cloud.store.worker import ObjectHandlers, deadline_of
from sprawl.errors import Unavailable
from sprawl.system.clock import SystemClock
from sprawl.util.decoding import prepared
from sprawl.worker.pacing import Pacer, native_yield_point
from sprawl.worker.work import Call, Handler, Response

_DOWNLOADS_MAX: Final = 16
_CPU_PERCENT: Final = 50


class MergeHandlers:
    """Holds the plan of the one running merge."""

    def __init__(self, objects: ObjectHandlers) -> None:
        self._object_handlers: Final = objects
        self._clock: Final = SystemClock()
        self._pacer: Final = Pacer()
        self._plans: dict[str, tuple[SegmentMerge, list[str]]] = {}

    def handlers(self) -> Mapping[str, Handler]:
        """Return the handlers by request name."""
        return {"merge.plan": self.plan, "merge.write": self.write}

    def plan(self, call: Call) -> Response:
        """Replace the plan with that of a ``PlanRequest``, and respond with its ``outputs_count``."""
        request = msgspec.msgpack.decode(call.body, type=prepared(PlanRequest))
        inputs = list(map(SegmentManifest, request.manifests))
        if request.ends_by_slot:
            store, deadline = self._object_handlers.store, deadline_of(call, self._clock)

            def read(key: str, start: int, length: int) -> bytes:
                return store.get(request.prefix + key, deadline, start=start, length=length)

            inputs = [trim_manifest(one, request.ends_by_slot, read) for one in inputs]
        merge = SegmentMerge(
            inputs,
            request.topics,
            request.classes,
            request.build,
            request.first_part,
            request.covers,
            request.segment_bytes,
        )
        self._plans = {request.build: (merge, [request.prefix + one.key for one in inputs])}
        return Response({"outputs_count": merge.outputs_count})

    def write(self, call: Call) -> Response:
        """Stage and verify a segment and its manifest, and respond with the manifest."""
        request = msgspec.convert(call.members, prepared(WriteRequest))
        if (plan := self._plans.get(request.build)) is None:
            raise Unavailable("the worker restarted during a merge", retry_after_s=1)
        merge, keys = plan
        store, deadline = self._object_handlers.store, deadline_of(call, self._clock)

        def download(located: tuple[int, int, int]) -> bytes:
            index, start, length = located
            return store.get(keys[index], deadline, start=start, length=length)

        with ThreadPoolExecutor(_DOWNLOADS_MAX, "merge-download") as pool:
            chunks = list(pool.map(download, merge.downloads(request.output)))
        with self._pacer.bulk_work(1, _CPU_PERCENT):
            encoded, segment = merge.write(request.output, chunks, native_yield_point())
        del chunks
        manifest = SegmentManifest(encoded)
        for key, data in ((manifest.key, segment), (manifest_key(manifest.key), encoded)):
            put_and_verify(store, request.prefix + trash_key(key), memoryview(data), deadline)
        if request.output + 1 == merge.outputs_count:
            self._plans.pop(request.build, None)
        return Response(body=encoded)
