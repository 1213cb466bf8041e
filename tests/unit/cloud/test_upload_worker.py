"""The worker handlers that build, upload and verify segments."""

import hashlib
from pathlib import Path

import pytest

from sprawl._native import SegmentManifest
from sprawl.cloud.store.layout import SUBSCRIPTIONS_KEY, manifest_key, topics_key
from sprawl.errors import ObjectNotFound
from tests.models import segment
from tests.models.bucket import DAY_NS
from tests.unit.cloud.worker_handlers import PREFIX, SETTLED, Work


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
