"""The Raft command, frame and file formats match the golden file."""

import json
from pathlib import Path

from sprawl.cluster.control import SlotPlan, change_slots
from sprawl.cluster.control.commands import (
    Barrier,
    BeginFailover,
    Boot,
    ChangePlacement,
    Command,
    CreateCluster,
    Decommission,
    Join,
    Leave,
    Mark,
    Member,
    PutKey,
    SetFeatureLevel,
    SetInSync,
    SigningKey,
    TakeLeadership,
    decode_request,
    encode_request,
)
from sprawl.cluster.control.journal import JOURNAL_NAME, SYNCED_NAME, Journal
from sprawl.cluster.control.snapshot import Snapshot, decode_snapshot, encode_snapshot
from sprawl.cluster.control.wire import (
    Append,
    Appended,
    Frame,
    Install,
    PreVoteRequest,
    PreVoteResponse,
    Propose,
    TakeOver,
    Vote,
    VoteRequest,
    decode_frame,
    encode_frame,
)
from tests.golden import make

GOLDEN = json.loads((Path(make.__file__).parent / "control.json").read_text())
KEY = bytes(range(16))
MEMBER = Member("node-a", "10.0.0.1", 7946, 8080, 3, 1)
SIGNING_KEY = SigningKey(1, bytes(range(32)))
COMMANDS: tuple[Command, ...] = (
    CreateCluster("c0ffee", MEMBER, SIGNING_KEY, 1),
    Join(MEMBER),
    Boot(MEMBER),
    Leave("node-a"),
    change_slots([SlotPlan(4_095, 7, "node-a", ("node-b", "node-a"), ("node-a",))]),
    BeginFailover("node-a"),
    TakeLeadership("node-a", ((1, 2), (3, 4))),
    SetInSync(((1, 2, 3),)),
    PutKey(SIGNING_KEY),
    SetFeatureLevel(2),
    Mark("node-a", "draining"),
    Barrier(),
    ChangePlacement((("node-a", 3),), ("node-b",)),
    Decommission("node-a"),
)
FRAMES: tuple[Frame, ...] = (
    VoteRequest(5, 6, 4),
    Vote(5),
    Append(5, 6, 7, 4, ((b"\x01", 8, 5),)),
    Install(5, 6, b"piece", is_first=True, is_last=False),
    Appended(5, 9, is_reset=False, is_success=True),
    Propose(b"command"),
    TakeOver(5),
    PreVoteRequest(5, 6, 4),
    PreVoteResponse(5, 5, is_granted=True),
)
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


def test_frames_are_fixed() -> None:
    assert [encode_frame(frame).hex() for frame in FRAMES] == GOLDEN["frames"]
    assert [decode_frame(bytes.fromhex(data)) for data in GOLDEN["frames"]] == list(FRAMES)


def test_files_are_fixed(tmp_path: Path) -> None:
    _journal(tmp_path)
    for name in (JOURNAL_NAME, SYNCED_NAME):
        assert (tmp_path / name).read_bytes().hex() == GOLDEN[name]
    assert encode_snapshot(SNAPSHOT).hex() == GOLDEN["snapshot"]
    assert decode_snapshot(bytes.fromhex(GOLDEN["snapshot"])) == SNAPSHOT
