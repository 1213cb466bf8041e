"""Batched membership changes and offset commits survive the crash of their coordinator."""

import pytest

from sprawl.kafka.errors import ErrorCode
from sprawl.limits import GROUP_BATCHING_MEMBERS_MIN
from tests.kafka.groups.client import COMMIT, FETCH, LEAVE, Client
from tests.support.kafka.deployment import deploy, eventually, wait_for_balance

MEMBERS = [f"m{number}" for number in range(3 * GROUP_BATCHING_MEMBERS_MIN)]
RETRIABLE = ErrorCode.not_coordinator, ErrorCode.coordinator_not_available


def ask_coordinator(sprawl, request):
    def attempt():
        for node in (one for one in sprawl.nodes if one.is_running):
            with Client(sprawl, 5, node, group_id="g") as client:
                if (response := request(client)).error_code not in RETRIABLE:
                    return response
        return None

    response = eventually(attempt)
    assert not response.error_code
    return response


def crash_coordinator(sprawl):
    (node := sprawl.coordinator("g")).kill()
    if len(sprawl.nodes) == 1:
        node.start()


@pytest.fixture(params=[1, 4], ids=["one-node", "four-nodes"])
def sprawl(request, tmp_path):
    with deploy(tmp_path, request.param) as deployment:
        if request.param > 1:
            wait_for_balance(deployment)
        yield deployment


@pytest.mark.long
def test_acknowledged_members_survive_a_crash_and_share_the_partitions(sprawl):
    topic, epochs, owned = sprawl.topic(len(MEMBERS)), {}, {}

    def heartbeat(name):
        fields = {"member_id": name, "member_epoch": epochs.get(name, 0)}
        if owned.get(name):
            fields["topic_partitions"] = [{"topic_id": uuid, "partitions": owned[name]}]
        response = ask_coordinator(sprawl, lambda client: client.join_consumer(topic, **fields))
        epochs[name] = response.member_epoch
        owned[name] = [at for one in response.assignment.topic_partitions for at in one.partitions]
        assert sum(map(len, owned.values())) == len(set().union(*owned.values()))
        return len(owned[name])

    uuid = sprawl.topic_uuid(topic)
    for name in MEMBERS:
        heartbeat(name)
    crash_coordinator(sprawl)
    eventually(lambda: set(map(heartbeat, MEMBERS)) == {1})
    members = [{"member_id": name} for name in MEMBERS]

    def remove_all():
        response = ask_coordinator(sprawl, lambda client: client.ask(LEAVE, members=members))
        assert [one.member_id for one in response.members] == MEMBERS
        return not any(one.error_code in RETRIABLE for one in response.members)

    eventually(remove_all)
    assert not sprawl.group("g")["members"]


@pytest.mark.long
def test_a_slot_with_nothing_but_offsets_is_loaded_after_a_crash(sprawl):
    names = [sprawl.topic(10) for _ in range(3)]
    partitions = [{"partition_index": at, "committed_offset": 5 + at} for at in range(10)]
    topics = [{"name": name, "partitions": partitions} for name in names]

    def commit():
        for node in sprawl.nodes:
            with Client(sprawl, 5, node, group_id="g") as client:
                results = client.ask(COMMIT, topics=topics).topics
            if not any(one.error_code for topic in results for one in topic.partitions):
                return True
        return False

    eventually(commit)
    crash_coordinator(sprawl)
    found = ask_coordinator(sprawl, lambda client: client.ask(FETCH, topics=None)).topics
    offsets = {topic.name: [one.committed_offset for one in topic.partitions] for topic in found}
    assert offsets == {name: list(range(5, 15)) for name in names}
