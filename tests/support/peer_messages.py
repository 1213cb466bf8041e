"""Sample peer messages for the golden vectors, the fuzz seeds and the simulation."""

from typing import Final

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
    OverrideLeaders,
    PutKey,
    RecordLoss,
    SetFeatureLevel,
    SetInSync,
    SigningKey,
    TakeLeadership,
)
from sprawl.cluster.control.wire import (
    Append,
    Appended,
    Frame,
    Install,
    PreVoteRequest,
    PreVoteResponse,
    Propose,
    Quiesced,
    Stalled,
    TakeOver,
    Vote,
    VoteRequest,
)
from sprawl.cluster.load import Load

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
    OverrideLeaders(((7, "node-a"),)),
    RecordLoss((7, 8), 9),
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
    Quiesced(5, 8),
    Stalled(),
)
LOAD: Final = Load(
    uptime_s=1.0,
    cpu_percent=0.0,
    memory_bytes=0,
    disk_percent=0.0,
    connections=0,
    messages_received=0,
    messages_delivered=0,
    requests_forwarded=0,
    node_time_ns=0,
    is_in_sync=True,
    round_trip_s=0.001,
)
