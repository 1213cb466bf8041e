"""The worker handlers that build, upload and verify segments."""

import hashlib
from pathlib import Path

import msgspec
import pytest

from sprawl._native import SegmentManifest, snapshot_pack
from sprawl.cloud.store.layout import SUBSCRIPTIONS_KEY, manifest_key, pack_values, topics_key
from sprawl.cloud.store.location import StoreLocation, parse_location
from sprawl.cloud.upload.worker import handlers
from sprawl.errors import ObjectNotFound
from sprawl.worker.work import Call, Handler, Response
from tests.models import segment
from tests.models.bucket import DAY_NS, topic_record

PREFIX = "sprawl/7c0ffee/"
SETTLED = b"what subscriptions have settled"


class Work:
    """The worker handlers, using a directory store."""

    def __init__(self, folder: Path) -> None:
        place = parse_location(f"file://{folder}", bucket="messages", region="")
        self.top = folder / "messages" / PREFIX
        self._handlers: dict[str, Handler] = dict(handlers())
        members = {"place": {name: getattr(place, name) for name in StoreLocation.__slots__}}
        self.call("objects.open", members | {"upload_bytes_per_s": 0, "may_create": True})

    def call(self, name: str, members: dict[str, object], body: bytes = b"") -> Response:
        return self._handlers[name](Call(members, body, lambda: 20.0))

    def build(self, window: bytes) -> Response:
        topics = msgspec.json.encode(segment.topics())
        records = [(key.to_bytes(8, "big"), topic_record(n)) for key, n in segment.TOPICS.items()]
        states = pack_values(bytes(value) for value in snapshot_pack(records))
        members: dict[str, object] = {"topics_bytes": len(topics), "states_bytes": len(states)}
        members["subscriptions_bytes"] = len(SETTLED)
        return self.call("segments.build", members, topics + states + SETTLED + window)


def test_topic_configurations_are_uploaded_last(tmp_path: Path) -> None:
    work = Work(tmp_path)
    response = work.build(segment.window(step_ns=DAY_NS // 5))
    lengths = response.members["manifests"]
    assert isinstance(lengths, list) and len(lengths) == 2
    body = bytes(response.body)
    keys = [SegmentManifest(body[: lengths[0]]).key, SegmentManifest(body[lengths[0] :]).key]
    objects = response.members["objects"]
    assert isinstance(objects, list)
    put = [k for key in keys for k in (key, manifest_key(key))]
    assert [key for key, _, _ in objects] == [*put, SUBSCRIPTIONS_KEY, topics_key(keys[0])]
    for key, size, digest in objects:
        work.call("segments.put", {"prefix": PREFIX, "key": key})
        data = (work.top / key).read_bytes()
        assert (len(data), hashlib.sha256(data).hexdigest()) == (size, digest)
    assert (work.top / SUBSCRIPTIONS_KEY).read_bytes() == SETTLED


def test_check_detects_missing_and_modified_objects(tmp_path: Path) -> None:
    work = Work(tmp_path)
    response = work.build(segment.window())
    objects = response.members["objects"]
    assert isinstance(objects, list)
    key = objects[0][0]
    asked: dict[str, object] = {"prefix": PREFIX, "key": key}
    assert work.call("segments.check", asked).members == {"is_equal": False}
    work.call("segments.put", asked)
    assert work.call("segments.check", asked).members == {"is_equal": True}
    path = work.top / key
    path.write_bytes(path.read_bytes()[:-1] + b"x")
    assert work.call("segments.check", asked).members == {"is_equal": False}


def test_a_window_without_records_has_no_objects(tmp_path: Path) -> None:
    response = Work(tmp_path).build(b"")
    assert response.members == {"covers": [], "objects": [], "manifests": []}


def test_put_of_an_unknown_object_raises_not_found(tmp_path: Path) -> None:
    work = Work(tmp_path)
    with pytest.raises(ObjectNotFound, match="is not part of the worker's current build"):
        work.call("segments.put", {"prefix": PREFIX, "key": "data/x"})
