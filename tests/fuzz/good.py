"""Valid peer messages that seed the fuzz targets.

``python -m tests.fuzz.good`` writes missing seed files. Existing files never change, because each
version must decode the messages of earlier versions.
"""

import struct
import zlib
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec
import orjson
from kio.index import load_request_schema
from msgspec import structs

from sprawl.broker.operation_table.job_history import ListHistoryOfKey
from sprawl.broker.operation_table.task_failures import CountFailures
from sprawl.broker.operations.requests import job_batches, sqs_queues, subscriptions
from sprawl.broker.operations.requests.groups import FindOffsetLookups
from sprawl.broker.operations.requests.idempotency_keys import (
    CheckCancelled,
    FindForeignJobs,
    FindReplacements,
    WithdrawCopies,
    WithdrawMoved,
)
from sprawl.broker.operations.requests.messages import (
    FindAppendTimes,
    FindOffsets,
    PutReplies,
    PutReply,
)
from sprawl.broker.operations.requests.mirrors import RememberPromotion
from sprawl.broker.operations.requests.previews import Move, PartitionChange, PreviewChanges
from sprawl.broker.operations.requests.steps import CancelChildren, ReadSteps, StoreSignal
from sprawl.broker.operations.requests.topics import (
    ExchangeStoredBytes,
    PurgeHistory,
    ReservePartitions,
)
from sprawl.broker.operations.requests.users import (
    GetUsersVersion,
    UserWrite,
    WatchUsers,
    WriteUsers,
)
from sprawl.cluster import load
from sprawl.cluster.balance import MoveRecord
from sprawl.cluster.control.commands import encode_request
from sprawl.cluster.control.snapshot import Snapshot, encode_snapshot
from sprawl.cluster.control.state_machine import Machine
from sprawl.cluster.control.wire import encode_frame
from sprawl.cluster.gossip import Member
from sprawl.cluster.gossip.messages import (
    Ack,
    Broadcast,
    Datagram,
    IndirectPing,
    Message,
    Nack,
    Page,
    PageRequest,
    Ping,
    Update,
    encoded,
    encoded_state,
)
from sprawl.cluster.gossip.seal import Reason, Sealer, encode_rejection
from sprawl.cluster.links.handshake import Acceptor, Dialer
from sprawl.cluster.links.hello import Rejection
from sprawl.cluster.links.hello import encode_rejection as link_refusal
from sprawl.cluster.load_gossip import Exchange, LoadReport
from sprawl.cluster.membership import join_protocol
from sprawl.cluster.rates import Rates, encode_rates
from sprawl.cluster.reads import messages as read_messages
from sprawl.cluster.replication.messages import LogPosition, encode_positions, encode_transfer
from sprawl.delivery.rpc import messages as shard_rpc
from sprawl.delivery.rpc.health import DeliveryHealth
from sprawl.delivery.rpc.stats import PartitionSummary, SubscriptionStats
from sprawl.delivery.state.users import RANGES_COUNT, UsersVersion, digest_of, user_key
from sprawl.delivery.transactions.records import TopicPartition
from sprawl.kafka.codec import encode_frame as encode_kafka_frame
from sprawl.rpc.channels import Channel
from tests.fuzz.targets import (
    ACCEPTOR,
    ACCEPTOR_DRAW,
    BOOT,
    DIALER,
    DIALER_DRAW,
    LINK_KEY,
    RECORD_KEYS,
    RING,
)
from tests.models.link_frames import Kind, frame_header
from tests.models.link_records import Sealer as RecordSealer
from tests.support.peer_messages import COMMANDS, FRAMES, KEY, MEMBER

SEEDS: Final = Path(__file__).parent / "seeds"

_UPDATES: Final = (
    Update(Member("node-b", 7, "alive", ("10.0.0.2", 7946), b"meta")),
    Update(Member("node-c", 2, "suspect", ("::1", 7947)), ("node-b", "node-a")),
    Update(Member("node-d", 0, "dead", ("10.0.0.4", 7946))),
)
_MESSAGES: Final[tuple[Message, ...]] = (
    Ping(1, "node-a", 0),
    Ack(2),
    Nack(3),
    IndirectPing(4, "node-c", 2, ("10.0.0.3", 7946)),
    Broadcast(),
    PageRequest("node-a"),
    Page("node-d"),
)


def _named(parts: Iterable[object], data: Iterable[bytes]) -> dict[str, bytes]:
    # The older "news" seeds contain no report.
    names = (type(part).__name__.lower().replace("news", "report") for part in parts)
    return dict(zip(names, data, strict=True))


def _gossip() -> dict[str, Mapping[str, bytes]]:
    said = [Datagram("node-b", "c1", message, _UPDATES) for message in _MESSAGES]
    sealer = Sealer(RING, "node-b", BOOT)
    sealed = [sealer.seal(datagram) for datagram in said]
    own = Sealer(RING, "node-a", BOOT).seal(said[0])
    return {
        "gossip_datagram": _named(_MESSAGES, sealed)
        | {"refusal": encode_rejection(own, Reason.OTHER_CLUSTER)},
        "gossip_body": _named(_MESSAGES, map(encoded, said)),
        "gossip_state": {"state-2": encoded_state("c1", _UPDATES)},
    }


def _links() -> dict[str, Mapping[str, bytes]]:
    dialer = Dialer(DIALER, [LINK_KEY], DIALER_DRAW)
    dial = dialer.dial()
    acceptor = Acceptor([LINK_KEY], dial[8:])
    accept = acceptor.accept(ACCEPTOR, ACCEPTOR_DRAW)
    _, _, proof = dialer.accepted(accept[8:])
    ask = Dialer(DIALER, [LINK_KEY], DIALER_DRAW, is_one_shot=True).dial()
    frames = [
        frame_header(Kind.CREDIT, Channel.FORWARD, 1 << 20, 0),
        frame_header(Kind.MESSAGE, Channel.RAFT, 0, 3) + b"one",
        frame_header(Kind.REQUEST, Channel.TABLE, 1, 4) + b"load",
        frame_header(Kind.PART, Channel.REPLICATION, 0, 4) + b"runs",
        frame_header(Kind.MESSAGE, Channel.REPLICATION, 0, 2) + b"!!",
        frame_header(Kind.PING, Channel.RAFT, 9, 0),
    ]
    told = ("no_leader", "slot 7 has no leader", "slot", 1, {"slot": 7})
    return {
        # Older handshake seeds do not list the supported channels.
        "greeting": {
            "dial-4": dial,
            "ask-4": ask,
            "accept-4": accept,
            "proof-4": proof,
            "refusal": link_refusal(Rejection.WRONG_CLUSTER),
        },
        "record": {"frames": bytes(RecordSealer(RECORD_KEYS.opening).seal(b"".join(frames)))},
        "frames": {"all": b"".join(frames)},
        "failure": {"no_leader": orjson.dumps(told)},
    }


def _control() -> dict[str, Mapping[str, bytes]]:
    machine = Machine()
    for number, command in enumerate(COMMANDS):
        machine.apply(encode_request(bytes([number]) * len(KEY), command))
    snapshot = Snapshot(9, 5, b"\x01", 4, ("node-a",), machine.encode())
    return {
        "raft": _named(FRAMES, map(encode_frame, FRAMES)),
        "command": _named(COMMANDS, (encode_request(KEY, command) for command in COMMANDS)),
        "snapshot": {"whole-2": encode_snapshot(snapshot)},
    }


def _parts() -> dict[str, Mapping[str, bytes]]:
    last = 2**64 - 1
    address = shard_rpc.Address(last, 2, b"\0\x81", wants_in_flight=True)
    questions = (
        shard_rpc.Pull(7, "ndjson", 100, 1 << 20, 30_000_000_000),
        shard_rpc.Acknowledge("nack", ["one", "two"], 1.5, "it failed"),
        shard_rpc.Sent(7),
        shard_rpc.Poll(),
        shard_rpc.GetStats(),
        shard_rpc.GetStatsWithLeases(10),
        shard_rpc.AcknowledgeAsFollower("ack", ["one"], None, "", accepts_late=False),
        shard_rpc.Prefetch(7, "json", 10, 1_000, 1_000),
        shard_rpc.NamedPull(7, "json", 10, 1_000, 1_000, True, "worker-1"),
        shard_rpc.Receive(7, "json", 10, 1_000, 1_000, False, ""),
        shard_rpc.CommitLeases(is_follower=False),
        shard_rpc.Heartbeat([("one", b"0.5"), ("other", None)], 1),
        shard_rpc.AcknowledgeLate("ack", ["one"], None, ""),
        shard_rpc.FlushDeadLetters(),
        shard_rpc.FlushOutcomes(),
        shard_rpc.AwaitDeadLetters(),
        shard_rpc.ListTotals(),
        shard_rpc.Promote(last, 3, 9),
        shard_rpc.PromoteRetries((last, 3, 9)),
        shard_rpc.ListMessages("delayed", (last, 3, 9), 100),
        shard_rpc.Seek([((last, 3), 9, 1_700_000_000_000_000_000)]),
        shard_rpc.NextChunk(1),
        shard_rpc.Resolve(last, "work", ("jobs.>",), "work.dead", [("jobs.eu", 3, 9)]),
        shard_rpc.ReadStarts([1, last]),
        shard_rpc.ListHolds(),
        shard_rpc.ClampOffsets([("jobs.eu", 3, 9)]),
        shard_rpc.FindInterests(7, {0: None, 3: 9}),
        shard_rpc.FindGroupOffsets({7: [0, 3]}, 1),
        shard_rpc.CheckCursor([(last, 3, 0, 9)]),
        shard_rpc.ReportPulls(
            number=last,
            revision=2,
            node_id="node-a",
            client_pulls=32,
            served_pulls=30,
            has_backlog=True,
            is_withholding=False,
            updated_slots=b"\x81",
            due_in_ns=5,
            workers=[("worker", "127.0.0.1")],
        ),
        shard_rpc.ReservePullId(last, "node-a", "user", b"pull", 7),
        shard_rpc.GetLeasedBatch(last, "user", b"pull"),
    )
    gap = {"topic_id": "t", "partition": 3, "from": 0, "to": 9, "reason": "retention"}
    shown = PartitionSummary("jobs", last, 3, 9, 12, 3, 1, 0, 0, 0, None)
    bucket = struct.pack("<Qqq", last, 1_700_000_000_000_000_000, 2**63 - 1)
    limited = structs.replace(address, directive=shard_rpc.Directive(key_rates=bucket))
    answers = {
        "messages": shard_rpc.Response(
            5,
            has_more=True,
            in_flight=[(7, 1, 2)],
            stalled=[8],
            data=b"{}",
            messages=1,
            gaps=(gap,),
            rest=1,
        ),
        "key-usage": shard_rpc.Response(withheld=shard_rpc.Withheld(key_usage=bucket)),
        "outcome": shard_rpc.Response(outcome=["ok", "stale"]),
        "standings": shard_rpc.Response(
            stats=SubscriptionStats(
                partitions_count=1, backlog=3, partitions=[shown], health=DeliveryHealth()
            )
        ),
    }
    return {
        "read_request": {
            "read": msgspec.msgpack.encode(
                read_messages.Read([read_messages.Target((77, 1), 9, 0, 5, 10)])
            ),
            "search": msgspec.msgpack.encode(read_messages.Search("key", frozenset({"orders"}))),
        },
        "shard_request": _named(questions, (shard_rpc.encode((address, one)) for one in questions))
        | {"key-rates": shard_rpc.encode((limited, questions[0]))},
        "shard_response": {name: shard_rpc.encode(one) for name, one in answers.items()},
    }


def _operations() -> dict[str, Mapping[str, bytes]]:
    worker = subscriptions.WorkerIdentity(b"mailer", "10.0.0.9")
    requests = (
        job_batches.SubmitJobBatch("doc", b'{"subscription":"work","jobs":[]}'),
        job_batches.DescribeJobBatch("doc~part", 1.5),
        job_batches.ListJobBatches([7], "doc", "", "held", 100),
        job_batches.ReportMembers([(7, bytes([1, 0, 9, 5, 0]))]),
        job_batches.FindUnreported(9, [job_batches.MemberPartition(1, 0, 7, 5)]),
        job_batches.CancelMembers(9, job_batches.MemberPartition(1, 0, 7), [(5, 8)]),
        job_batches.FindCancelledMembers([(7, bytes([1, 0, 9, 4, 0]))]),
        job_batches.CancelRedrivenMembers("work", 9, "doc"),
        job_batches.ClassifyMessages(9, job_batches.MemberPartition(1, 0, 7), [(5, 8)]),
        StoreSignal("work", "aaaaaaaaaaaaa-0-5", "go", b'{"json":1}', "id", is_finished=False),
        ReadSteps("work", "aaaaaaaaaaaaa-0-5", 3),
        CancelChildren("work", ["aaaaaaaaaaaaa-0-5"]),
        sqs_queues.RedriveLetters("jobs", "failed", ["aaaaaaaaaaaaa-0-5"]),
        GetUsersVersion(),
        WatchUsers("node-b", UsersVersion(7, 3), [b""] * RANGES_COUNT, 10.0),
        WriteUsers([UserWrite(user_key("shop"), digest_of(b"old"), b"new")]),
        ExchangeStoredBytes("node-b", {"shop": 1 << 40}),
        FindAppendTimes([(TopicPartition(77, 1, 9), 5)]),
        FindOffsets([(TopicPartition(77, 1, 9), 1_700_000_000_000)]),
        PreviewChanges(
            [
                PartitionChange(
                    TopicPartition(77, 1, 9), (Move("subscription", "billing", "seek", 5),)
                )
            ],
            {"retention": {"count": 10}},
        ),
        FindOffsetLookups(TopicPartition(77, 1, 9), [("billing", "10.0.0.9")]),
        ReservePartitions("orders", 12),
        RememberPromotion("orders", "east", "t1", "shop"),
        subscriptions.PutSubscription("billing", {"topics": ["orders"]}, replaces=True),
        subscriptions.PatchSubscription("billing", {"lease_s": 5}, {"lease_s": 30}, {"lease_s": 5}),
        subscriptions.DescribeSubscription("billing"),
        subscriptions.DeleteSubscription("billing"),
        subscriptions.SeekSubscription("billing", [("orders", 0, 7)]),
        subscriptions.PauseSubscription("billing"),
        subscriptions.ResumeSubscription("billing"),
        subscriptions.PullMessages("billing", worker, 10, 1_000, 1.5, 30, ["a"], b"id"),
        subscriptions.SettleMessages("billing", worker, subscriptions.AckCommand("nack", ["a"], 5)),
        subscriptions.RetryMessages("billing"),
        PutReplies("orders", [("0" * 64, b'{"json":1}')], "shop"),
        PutReply("orders", "0" * 64, b'{"json":1}', "shop"),
        ListHistoryOfKey("ocr.history", 0, b"doc-7", 5, 100),
        CountFailures([0, 7], 1_800_000_000 * 10**9, "shop.default", "charge"),
        PurgeHistory("ocr.history", 0, 77),
        CheckCancelled(9, (77, 1), 5, 2),
        FindForeignJobs(9, (77, 1), [5], "app"),
        WithdrawMoved(9, (77, 1), 3, [((b"j" * 16, b"w" * 16), ((77, 1), 5))]),
        WithdrawCopies(9, 78, [((b"j" * 16, b"w" * 16), ((77, 1), 5))]),
        FindReplacements(9, (77, 1), 78, [((b"j" * 16, b"w" * 16), ((77, 1), 5))]),
    )
    bodies = (msgspec.msgpack.encode([one, None, 1]) for one in requests)
    return {"operation": _named(requests, bodies)}


def _others() -> dict[str, Mapping[str, bytes]]:
    stuck = load.Load(
        9.5, 12.5, 80_000_000, 40.0, 3, 10, 20, 1, 1_700_000_000_000_000_000,
        slots=(load.SlotLoad(7, 1.5, 3.0),), is_in_sync=True, is_stuck=True,
    )  # fmt: skip
    question = join_protocol.JoinRequest(join_protocol.VERSION, MEMBER, is_member=True)
    answer = join_protocol.JoinResponse(
        join_protocol.VERSION, "c1", ("10.0.0.1:7946",), members=(MEMBER,), voters=("node-a",)
    )
    record = [1, msgspec.msgpack.encode([{7: 1}, [1, {7: [[b"\0\7", b"\1"]]}]])]
    client = struct.pack("<BBHQ", 1, 0, 4_711, 3) + b"10.0.0.9"
    records = [(1, client), (2, b"GET / HTTP/1.1\r\n\r\n"), (3, b"\0\1\0\0"), (4, bytes(8))]
    stream = b"".join(struct.pack("<B3xII", kind, 1, len(data)) + data for kind, data in records)
    return {
        "load": {
            "stuck-2": msgspec.msgpack.encode(structs.replace(stuck, is_store_unreachable=True))
        },
        "load_reports": {
            "one": msgspec.msgpack.encode(
                Exchange(9, (LoadReport("a", 1, 7, stuck, encode_rates(Rates())),), {"b": 3})
            )
        },
        "rates": {
            "busy": encode_rates(Rates(12.5, 40.0, 900.0, 3.0, stuck.slots)),
            "utilized": encode_rates(Rates(12.5, 40.0, 900.0, 3.0, stuck.slots, 70)),
        },
        "leader_moves": {
            "one": msgspec.msgpack.encode([MoveRecord(1, "a", "b", (7,), "load", "a is busy")])
        },
        "join_request": {
            "was-a-member-2": join_protocol.encode(question),
            "replaces": join_protocol.encode(structs.replace(question, replaces=7)),
        },
        "join_response": {
            "known-2": join_protocol.encode(answer),
            "may-resync": join_protocol.encode(structs.replace(answer, may_resync=True)),
        },
        "positions": {
            "two": encode_positions(
                [LogPosition(7, 3, 2, 9), LogPosition(8, 3, 0, 0, may_have_lost=True)]
            )
        },
        "transfer": {"two": encode_transfer("node-b", [(7, 3), (4_095, 9)])},
        "copy": {
            "begin": msgspec.msgpack.encode([[0, 7], "verify"]),
            "entries": msgspec.msgpack.encode([[4_095], "copy", b"\0" * 8]),
        },
        "cloud": {
            "record": msgspec.msgpack.encode(record),
            "ends": msgspec.msgpack.encode([2]),
            "read": msgspec.msgpack.encode([3, 9, 0, 7]),
            "grant": msgspec.msgpack.encode([4, [[7, 1, 9]]]),
            "announce": msgspec.msgpack.encode(
                [5, 1, ["_sprawl/topics/day=2026-01-01/" + "a" * 32]]
            ),
            "commit": msgspec.msgpack.encode([6, 1]),
            "hurry": msgspec.msgpack.encode([7, {7: 9}]),
            "see": msgspec.msgpack.encode([8, ""]),
            "pledge": msgspec.msgpack.encode([8, "a" * 64]),
        },
        "shares": {
            "standing": msgspec.msgpack.encode([1]),
            "batches": msgspec.msgpack.encode([2, [[9, 0, [0, 7]], [1 << 63, 3, [1 << 40]]]]),
            "stream": msgspec.msgpack.encode([3, 7, 1, 9]),
        },
        "remote_fetch": {
            "word": msgspec.msgpack.encode([b"\xff" * 512, b"\x01" + bytes(511), {0: 3, 7: 9}]),
            "batches": msgspec.msgpack.encode([b"envelope", 2]),
            "stream": msgspec.msgpack.encode([b"envelopes", 5]),
            "gone": msgspec.msgpack.encode(1),
        },
        "forward": {"stream": stream},
    }


def _kafka() -> dict[str, Mapping[str, bytes]]:
    fields = {
        "group_id": "g",
        "topics": [{"name": "t", "partitions": [{"committed_metadata": "m"}]}],
        "protocols": [{"name": "range", "metadata": b"m"}],
        "topic_partitions": [{"partitions": [0, 1]}],
        "cursor": {"topic_name": "t"},
    }
    requests = {}
    for key, version in ((3, 12), (8, 2), (8, 9), (11, 5), (11, 9), (68, 1), (75, 0)):
        header = {"request_api_key": key, "request_api_version": version, "client_id": "c"}
        frame = encode_kafka_frame(load_request_schema(key, version), header, fields)
        requests[f"api-{key}-v{version}"] = frame[4:]
    return {"kafka_request": requests}


def messages() -> dict[str, Mapping[str, bytes]]:
    """Return valid messages by target and seed name."""
    return _gossip() | _links() | _control() | _parts() | _operations() | _others() | _kafka()


def main() -> None:
    for target, named in messages().items():
        (SEEDS / target).mkdir(parents=True, exist_ok=True)
        kept = {file.read_bytes() for file in (SEEDS / target).iterdir()}
        for name, data in named.items():
            if data not in kept:
                # The suffix preserves earlier encodings of the same message.
                (SEEDS / target / f"{name}-{zlib.crc32(data):08x}").write_bytes(data)


if __name__ == "__main__":
    main()
