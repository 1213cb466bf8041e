"""The Raft command, frame and file formats match the golden file."""

import json
from pathlib import Path

from sprawl.cluster.control.commands import (
    decode_request,
    encode_request,
)
from sprawl.cluster.control.journal import JOURNAL_NAME, SYNCED_NAME, Journal
from sprawl.cluster.control.snapshot import Snapshot, decode_snapshot, encode_snapshot
from sprawl.cluster.control.wire import (
    decode_frame,
    encode_frame,
)
from tests.golden import make
from tests.support.peer_messages import COMMANDS, FRAMES, KEY

GOLDEN = json.loads((Path(make.__file__).parent / "control.json").read_text())
SNAPSHOT = Snapshot(9, 5, b"\x01", 4, ("node-a", "node-b"), b"state")


def _journal(folder: Path) -> Journal:
    journal = Journal(folder, ("node-a",))
    journal.add(b"\x01", 1, 0)
    journal.setCurrentTerm(2, "node-a")
    journal.sync()
    journal.add(b"\x00command", 2, 2)
    journal.deleteEntriesFrom(1)
    journal.sync()
    journal.close()
    return journal


def test_commands_are_fixed() -> None:
    assert [encode_request(KEY, command).hex() for command in COMMANDS] == GOLDEN["commands"]
    for data, command in zip(GOLDEN["commands"], COMMANDS, strict=True):
        request = decode_request(bytes.fromhex(data))
        assert request is not None
        assert request.command == command


def test_members_without_labels_still_decode() -> None:
    requests = [decode_request(bytes.fromhex(data)) for data in GOLDEN["commands_without_labels"]]
    assert tuple(request.command for request in requests) == COMMANDS[:3]


def test_create_cluster_without_broker_ids_still_decodes() -> None:
    request = decode_request(bytes.fromhex(GOLDEN["create_cluster_without_broker_ids"]))
    assert request.command == COMMANDS[0]


def test_frames_are_fixed() -> None:
    assert [encode_frame(frame).hex() for frame in FRAMES] == GOLDEN["frames"]
    assert [decode_frame(bytes.fromhex(data)) for data in GOLDEN["frames"]] == list(FRAMES)


def test_files_are_fixed(tmp_path: Path) -> None:
    _journal(tmp_path)
    for name in (JOURNAL_NAME, SYNCED_NAME):
        assert (tmp_path / name).read_bytes().hex() == GOLDEN[name]
    assert encode_snapshot(SNAPSHOT).hex() == GOLDEN["snapshot"]
    assert decode_snapshot(bytes.fromhex(GOLDEN["snapshot"])) == SNAPSHOT
