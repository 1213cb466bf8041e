"""Generate requests for classic groups and their offsets.

A group has at most one member, so that no request waits for another.
"""

from datetime import timedelta

from tests.kafka.differential.request_model import MemberId, topic_fields

REJECTED_GROUP = "rejected"
_SESSION_TIMEOUT = timedelta(minutes=20)


def _member(choose):
    group = choose.group()
    member_id = choose.usually(MemberId(group), "unknown-member")
    return {"group_id": group, "member_id": member_id, "generation_id": choose.usually(1, 0, 2, 3)}


def _subscription(topic):
    """Encode version 0 of the consumer protocol's subscription, without user data."""
    return b"\0\0\0\0\0\1" + len(topic).to_bytes(2) + topic.encode() + b"\xff" * 4


def find_coordinator(choose, _version):
    return {"key": choose.group(), "coordinator_keys": choose.several(choose.group)}


def join_group(choose, _version):
    protocol = {"name": "range", "metadata": _subscription(choose.topics[0])}
    fields = _member(choose) | {
        "session_timeout": choose.usually(_SESSION_TIMEOUT, timedelta(0), timedelta(hours=1)),
        "rebalance_timeout": _SESSION_TIMEOUT,
        "protocol_type": "consumer",
        "protocols": [protocol],
    }
    # Only Kafka creates a group for these requests, so they use one that is otherwise unused.
    rejected = fields | {"group_id": f"{choose.prefix}{REJECTED_GROUP}", "member_id": ""}
    return choose.usually(fields, rejected | {"protocol_type": ""}, rejected | {"protocols": []})


def sync_group(choose, _version):
    member = _member(choose)
    assignment = {"member_id": member["member_id"], "assignment": bytes(10)}
    return member | {
        "protocol_type": choose.usually("consumer", "connect"),
        "protocol_name": choose.usually("range", "sticky"),
        "assignments": [assignment],
    }


def heartbeat(choose, _version):
    return _member(choose)


def leave_group(choose, _version):
    member = _member(choose)
    return member | {"members": [{"member_id": member["member_id"]}]}


def offset_commit(choose, _version):
    def partition(at):
        return {
            "partition_index": at,
            "committed_offset": choose.offset(),
            "committed_leader_epoch": choose.usually(-1, 0, 7),
            "committed_metadata": choose.usually("", None, "é", "m" * 4096, "m" * 4097),
        }

    member = _member(choose)
    if choose.chance(0.7):
        member |= {"member_id": "", "generation_id": -1}
    topics = [
        topic_fields(name) | {"partitions": [partition(at) for at in choose.distinct_partitions()]}
        for name in choose.distinct_topics()
    ]
    return member | {"generation_id_or_member_epoch": member["generation_id"], "topics": topics}


def offset_fetch(choose, version):
    topics = [
        topic_fields(name) | {"partition_indexes": choose.distinct_partitions()}
        for name in choose.distinct_topics()
    ]
    wants_all = version >= 2 and choose.chance(0.4)
    group = {"group_id": choose.group(), "topics": None if wants_all else topics}
    return group | {"groups": [group], "require_stable": choose.chance(0.5)}


def offset_delete(choose, _version):
    topics = [
        {"name": name, "partitions": [{"partition_index": choose.partition()}]}
        for name in choose.distinct_topics()
    ]
    return {"group_id": choose.group(), "topics": topics}


def list_groups(choose, _version):
    return {
        "states_filter": choose.choice(([], [], ["Empty"], ["stable"], ["Unknown"])),
        "types_filter": choose.choice(([], [], ["Classic"], ["consumer"])),
    }


def describe_groups(choose, _version):
    return {"groups": list(dict.fromkeys(choose.several(choose.group)))}


def delete_groups(choose, _version):
    return {"groups_names": choose.several(choose.group)}


GENERATORS = {
    find_coordinator: 1,
    join_group: 4,
    sync_group: 3,
    heartbeat: 2,
    leave_group: 2,
    offset_commit: 7,
    offset_fetch: 6,
    offset_delete: 2,
    list_groups: 2,
    describe_groups: 3,
    delete_groups: 2,
}
"""The relative frequency of each generator, which is named after its API."""
