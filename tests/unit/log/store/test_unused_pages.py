"""Erasing LMDB's unused pages removes every deleted value, and changes no other."""

import random
import threading

import pytest

from sprawl.log.store import unused_pages
from sprawl.log.store.unused_pages import UnusedPageEraser
from tests.support.storage.local import open_store
from tests.support.storage.markers import labels_in, marker


def erase(store):
    eraser = UnusedPageEraser(store.environment)
    while not eraser.is_done:
        eraser.step()
        store.state.put({b"between-steps": random.randbytes(random.choice([10, 9_000]))})
    assert not eraser.error


@pytest.mark.medium
def test_deleted_values_leave_the_data_file(tmp_path, monkeypatch):
    monkeypatch.setattr(unused_pages, "_STEP_PAGES", 10)

    def values(label, numbers):
        return {b"k%05d" % n: marker(label).encode() * (200 if n % 9 == 0 else 2) for n in numbers}

    live, old = values("live", range(0, 900, 2)), values("old", range(1, 900, 2))
    with open_store(tmp_path) as store:
        store.state.put(live | old)
        store.put_index(list(old.items()))
        store.put_index(deletes=old, state_deletes=old)
        with store.environment.single_transaction("shortening a value"):
            store.state.put({b"short": marker("old").encode() * 400})
            store.state.put({b"short": b"x" * 5_000})
        assert labels_in(tmp_path) == {"live", "old"}
        erase(store)
        assert labels_in(tmp_path) == {"live"}
    with open_store(tmp_path) as store:
        assert dict(store.state.items(b"k")) == live
        assert store.state.get(b"short") == b"x" * 5_000


def test_open_read_keeps_its_pages(tmp_path):
    value = marker("old").encode() * 200
    with open_store(tmp_path) as store:
        store.state.put({b"k": value})
        has_deleted = threading.Event()

        def delete_and_erase():
            store.state.put({}, [b"k"])
            has_deleted.set()
            erase(store)

        writer = threading.Thread(target=delete_and_erase)
        with store.state.view() as view:
            writer.start()
            has_deleted.wait()
            writer.join(0.1)
            assert writer.is_alive()
            assert view.get(b"k") == value
        writer.join()
        assert not labels_in(tmp_path)
