"""The importer converts the logs of 0.1.0 and 0.2.0 without losing or changing a byte."""

import asyncio
import errno
import os
import shutil
import struct
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from types import SimpleNamespace

import lmdb
import pytest

from sprawl.errors import DiskFull, LogDamaged, StartError
from sprawl.limits import MIB
from sprawl.log.recovery.scan import find_corruption, read_layout
from sprawl.log.store.boot_records import BootHistory, last_boot_number
from sprawl.system.clock import SystemClock
from sprawl.upgrade.lmdb_log import relocation
from sprawl.upgrade.lmdb_log.importer import adopted_file, import_log
from sprawl.upgrade.lmdb_log.relocation import remaining_bytes, stage_step
from sprawl.upgrade.lmdb_log.tree import DataFile
from tests.compat.cases import CASES, FROZEN, LARGE_LOG, large_log_payloads
from tests.compat.deployment import spawn, unpack
from tests.compat.old_logs import (
    DATA_AT,
    allocated_bytes,
    contents,
    file_contents,
    old_contents,
    open_log,
    read_database,
    relocate,
)
from tests.support.api.calls import payloads
from tests.support.nodes.cluster import Nodes
from tests.support.polling import until
from tests.support.storage.local import Storage

CLOCK = SystemClock()
_PAGE_BYTES = 4_096


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    unpack(LARGE_LOG, folder := tmp_path_factory.mktemp("large"))
    return folder / "n0/log"


@pytest.fixture(scope="module")
def expected(original):
    return old_contents(original)


@pytest.fixture
def folder(original, tmp_path):
    return shutil.copytree(original.parent, tmp_path / "n0") / "log"


def _values(folder, database):
    with (folder / "data.mdb").open("rb") as stream:
        file = DataFile(stream.fileno())
        return list(file.walk(file.tree(database)))


def _leaf_offset(folder, value):
    """Return the file offset of the key of an overflow value, which its page number follows."""
    node = value.key + struct.pack("<Q", value.offset // _PAGE_BYTES)
    data = (folder / "data.mdb").read_bytes()
    # Older versions of the page may remain in the file, so find the one that the tree uses.
    at = -1
    while True:
        at = data.index(node, at + 1)
        _write(folder, at, bytes([node[0] ^ 1]))
        is_live = value not in _values(folder, "log")
        _write(folder, at, node)
        if is_live:
            return at


def _write(folder, offset, data):
    with (folder / "data.mdb").open("r+b") as stream:
        os.pwrite(stream.fileno(), data, offset)


def _corrupt_ranges(store):
    return [
        (one.lsn, one.end_lsn) for one in find_corruption(store.payloads, *store.payloads.bounds())
    ]


@pytest.mark.parametrize(
    "case",
    [
        pytest.param(
            case, id=case.id, marks=[pytest.mark.long] * (case.nodes > 1 and case.hook != "floors")
        )
        for case in CASES
        if case.log_format < 7
    ],
)
def test_every_frozen_log_keeps_its_bytes_indexes_and_states(case, tmp_path):
    unpack(case.archive, tmp_path)
    folders = [file.parent for file in tmp_path.rglob("data.mdb")]
    assert len(folders) >= case.nodes
    for folder in folders:
        before = old_contents(folder)
        index, state = read_database(folder, "index"), read_database(folder, "state")
        import_log(folder, CLOCK)
        assert read_database(folder, "index") == index
        changed = read_database(folder, "state").items() ^ state.items()
        assert {name for name, _ in changed} == {b"format", b"journal"}
        with open_log(folder) as store:
            assert contents(store) == before
            relocate(store)
            assert contents(store) == before
            assert folder.name == "log.damaged" or not _corrupt_ranges(store)
        assert not adopted_file(folder).exists()


def test_import_reads_no_payloads_of_sealed_windows(folder, monkeypatch):
    values, offsets, read = _values(folder, "log"), set(), DataFile.read
    monkeypatch.setattr(DataFile, "read", lambda *args: offsets.add(args[1]) or read(*args))
    import_log(folder, CLOCK)
    with open_log(folder) as store:
        sealed_lsn = read_layout(store).sealed_lsn
    sealed = {value.offset for value in values if int.from_bytes(value.key) < sealed_lsn}
    assert len(sealed) > 100
    assert not offsets & sealed


def test_space_is_returned_step_by_step(folder, expected):
    before = allocated_bytes(folder)
    import_log(folder, CLOCK)
    with open_log(folder) as store:
        while rewrite := stage_step(store, MIB):
            assert allocated_bytes(folder) < before + 2 * MIB
            store.rewrite(rewrite)
        assert contents(store) == expected
    assert allocated_bytes(folder) < before


def test_reads_during_the_move_return_the_right_bytes(folder, expected):
    import_log(folder, CLOCK)
    is_done = threading.Event()
    ((_, first_lsn, end_lsn, data),) = expected

    def read_at_the_front(store):
        while not is_done.is_set():
            lsn = max(first_lsn, end_lsn - remaining_bytes(store) - 100_000)
            length = min(MIB, end_lsn - lsn)
            assert store.payloads.read(lsn, length) == data[lsn - first_lsn :][:length]

    with open_log(folder) as store, ThreadPoolExecutor() as pool:
        readers = [pool.submit(read_at_the_front, store) for _ in range(2)]
        try:
            relocate(store, MIB // 4)
        finally:
            is_done.set()
        for reader in readers:
            reader.result()


def test_read_is_repeated_if_its_pages_are_punched_after_the_lookup(folder, expected):
    import_log(folder, CLOCK)
    results, ranges = [], [(0, 200_000)]
    with open_log(folder) as store:

        def read(reader):
            if not results:
                store.rewrite(stage_step(store, MIB))
            results.extend(reader.read(ranges))
            return results[-1]

        assert store.payloads.with_extents(ranges, read) == expected[0][3][:200_000]
    assert results[0].count(0) > 150_000, "the first attempt saw the hole"


def test_file_system_without_hard_links(folder, expected, monkeypatch):
    def link(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", link)
    import_log(folder, CLOCK)
    with open_log(folder) as store:
        assert contents(store) == expected


def test_hard_linked_copy_is_never_changed_and_the_move_waits_for_space(
    folder, original, expected, tmp_path, monkeypatch
):
    os.link(folder / "data.mdb", copy := tmp_path / "copy.mdb")
    import_log(folder, CLOCK)
    with open_log(folder) as store:
        with monkeypatch.context() as patch:
            patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=8 * MIB))
            with pytest.raises(DiskFull, match="second copy"):
                stage_step(store)
        relocate(store)
        assert contents(store) == expected
    assert copy.read_bytes() == (original / "data.mdb").read_bytes()


async def test_move_pauses_on_a_full_disk_and_resumes(folder, monkeypatch, caplog):
    import_log(folder, CLOCK)
    with open_log(folder) as store:
        storage = Storage(folder.parent, last_boot_number(store.state) + 1)
    storage.open()
    monkeypatch.setattr(relocation, "_RETRY_S", 0.01)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
        move = asyncio.create_task(relocation.relocate_payloads(storage.tier))
        await asyncio.to_thread(until, lambda: "will be retried: no space left" in caplog.text)
        assert adopted_file(folder).exists()
    await move
    assert not adopted_file(folder).exists()
    await storage.assert_intact()
    await storage.tier.stop()


def test_stale_log_is_rejected_unchanged(folder):
    before = file_contents(folder)
    with pytest.raises(StartError, match="older than its directory"):
        import_log(folder, CLOCK, BootHistory(2**63, 2**63 - 1, was_clean=True))
    assert file_contents(folder) == before


def test_old_data_file_beside_newer_log_files_is_rejected_unchanged(folder, original):
    import_log(folder, CLOCK)
    shutil.copyfile(original / "data.mdb", folder / "data.mdb")
    before = file_contents(folder)
    with pytest.raises(StartError, match="older than the log files"):
        import_log(folder, CLOCK)
    assert file_contents(folder) == before


# --- Corruption ---


@pytest.mark.parametrize("at", [0, 1, 5, 9])
@pytest.mark.parametrize("number", [0, 50, -1])
def test_corrupt_fragment_header_loses_nothing(folder, expected, number, at):
    _write(folder, _values(folder, "log")[number].offset + at, b"\xee")
    import_log(folder, CLOCK)
    with open_log(folder) as store:
        assert contents(store) == expected


@pytest.mark.parametrize("at", [0, 6, 7])
def test_corrupt_key_loses_nothing(folder, expected, at):
    _write(folder, _leaf_offset(folder, _values(folder, "log")[50]) + at, b"\x11")
    import_log(folder, CLOCK)
    with open_log(folder) as store:
        assert contents(store) == expected


def test_corrupt_entry_header_stays_confined_through_the_move(folder):
    first = _values(folder, "log")[0]
    _write(folder, first.offset + DATA_AT, bytes(8))
    import_log(folder, CLOCK)
    with open_log(folder) as store:
        ((lsn, end_lsn),) = found = _corrupt_ranges(store)
        assert lsn == 0 < end_lsn < 400_000
        relocate(store)
        assert _corrupt_ranges(store) == found


@pytest.mark.parametrize("target", [20, 80, None])
def test_corrupt_page_number_loses_only_its_own_fragment(folder, expected, target):
    """The number points into an earlier fragment, a later one, or past the end of the file."""
    values = _values(folder, "log")
    page = 1 << 40 if target is None else values[target].offset // _PAGE_BYTES
    _write(folder, _leaf_offset(folder, values[50]) + 8, struct.pack("<Q", page))
    _assert_only_loss(folder, expected, *(int.from_bytes(one.key) for one in values[50:52]))


def test_corrupt_leaf_page_loses_only_its_fragments(folder, expected):
    at = _leaf_offset(folder, _values(folder, "log")[1])
    _write(folder, at - at % _PAGE_BYTES, bytes(_PAGE_BYTES))
    _assert_only_loss(folder, expected, 0, int.from_bytes(_values(folder, "log")[1].key))


def _assert_only_loss(folder, expected, lsn, end_lsn):
    ((_, _, log_end_lsn, data),) = expected
    runs = [
        ["LogBytes", 0, lsn, data[:lsn]],
        ["Corruption", lsn, end_lsn, b""],
        ["LogBytes", end_lsn, log_end_lsn, data[end_lsn:]],
    ]
    import_log(folder, CLOCK)
    with open_log(folder) as store:
        relocate(store)
        assert contents(store) == runs[lsn == 0 :]


def _zero_root_page(folder, database):
    with (folder / "data.mdb").open("rb") as stream:
        root = DataFile(stream.fileno()).tree(database).root
    _write(folder, root * _PAGE_BYTES, bytes(_PAGE_BYTES))


def test_corrupt_end_of_a_single_node_log_is_rejected_unchanged(folder):
    _zero_root_page(folder, "log")
    before = file_contents(folder)
    with pytest.raises(StartError, match="end of the log, is corrupt"):
        import_log(folder, CLOCK)
    assert file_contents(folder) == before


def test_corrupt_end_of_a_replica_log_is_left_to_be_quarantined(tmp_path):
    unpack(FROZEN / "0.2.0/3-killed.tar.xz", tmp_path)
    _zero_root_page(folder := tmp_path / "n0/log", "log")
    import_log(folder, CLOCK)
    with open_log(folder) as store, pytest.raises(LogDamaged):
        last_boot_number(store.state)


def test_corrupt_state_page_is_rejected_unchanged(folder):
    with (
        lmdb.open(str(folder), max_dbs=3, lock=False, map_size=1 << 30) as environment,
        environment.begin(db=environment.open_db(b"state"), write=True) as txn,
    ):
        for number in range(100):
            txn.put(b"zz%03d" % number, bytes(200))
    at = _values(folder, "state")[-1].offset
    _write(folder, at - at % _PAGE_BYTES, bytes(_PAGE_BYTES))
    before = file_contents(folder)
    with pytest.raises(StartError, match="state records are readable"):
        import_log(folder, CLOCK)
    assert file_contents(folder) == before


# --- Real nodes ---


@pytest.fixture
def node(folder, tmp_path):
    with closing(Nodes(tmp_path)) as nodes:
        yield nodes.make("n0")


@pytest.mark.parametrize(
    "state",
    [
        "intact",
        pytest.param("corrupt index page", marks=pytest.mark.long),
        pytest.param("killed between the renames", marks=pytest.mark.long),
    ],
)
def test_node_serves_all_messages_and_deletes_the_old_file(node, folder, state):
    if state == "corrupt index page":
        _zero_root_page(folder, "index")
    elif state == "killed between the renames":
        (folder / "import").mkdir()
        adopted_file(folder).parent.mkdir()
        (folder / "data.mdb").rename(adopted_file(folder))
    spawn([node])
    until(node.is_ready)
    assert payloads(node, "large") == large_log_payloads()
    until(lambda: "Moved all imported payloads" in node.log.read_text())
    assert not list(node.directory.rglob(adopted_file(folder).name))
    node.kill()
    node.start()
    assert payloads(node, "large") == large_log_payloads()
    assert node.log.read_text().count("Importing") == 1
