"""The APIs about partitions, brokers, ACLs, quotas and SCRAM credentials."""

import signal
from dataclasses import asdict
from datetime import timedelta
from uuid import uuid4

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.kafka.groups.client import CREATE_PARTITIONS, CREATE_TOPICS, DELETE_TOPICS, Client
from tests.support.kafka.acls import upsertion
from tests.support.kafka.deployment import deploy, eventually, unique

DESCRIBE_ACLS, CREATE_ACLS, DELETE_ACLS, DESCRIBE_CONFIGS = range(29, 33)
ALTER_LOG_DIRS, DESCRIBE_LOG_DIRS, ELECT_LEADERS, ALTER_CONFIGS, REASSIGN = 34, 35, 43, 44, 45
DESCRIBE_QUOTAS, ALTER_QUOTAS, DESCRIBE_SCRAM, ALTER_SCRAM = range(48, 52)
LIST_CONFIG_RESOURCES, DESCRIBE_PARTITIONS = 74, 75


@pytest.fixture(params=[0, 99], ids=["oldest", "newest"])
def client(sprawl, request):
    with Client(sprawl, request.param) as connection:
        yield connection


def codes(results):
    return [one.error_code for one in results]


def test_topics_are_created_and_deleted_with_ids(sprawl):
    name = unique("t")
    with Client(sprawl, 99) as client:
        topics = [{"name": name, "num_partitions": 1, "replication_factor": -1}]
        old = client.ask(CREATE_TOPICS, topics=topics).topics[0].topic_id
        assert old == sprawl.topic_uuid(name)
        sprawl.recreate(name)
        new = sprawl.topic_uuid(name)
        invalid = [{"topic_id": old}, {"topic_id": uuid4()}, {}, {"name": name, "topic_id": new}]
        expected = [ErrorCode.unknown_topic_id] * 2 + [ErrorCode.invalid_request] * 2
        assert codes(client.ask(DELETE_TOPICS, topics=invalid).responses) == expected
        eventually(lambda: client.metadata(name, version=12).topics[0].topic_id == new)
        (deleted,) = client.ask(DELETE_TOPICS, topics=[{"topic_id": new}]).responses
        assert (deleted.name, deleted.error_code) == (name, ErrorCode.none)
    assert sprawl.call("GET", f"/v1/topics/{name}").status_code == 404


def test_an_assignment_is_accepted_if_it_holds(sprawl, client):
    brokers = client.metadata(sprawl.topic()).topics[0].partitions[0].replica_nodes
    topic = {"name": unique("t"), "num_partitions": -1, "replication_factor": -1, "count": 3}
    for numbers, code in (((0, 2), ErrorCode.invalid_replica_assignment), ((0, 1), ErrorCode.none)):
        assignments = [{"partition_index": one, "broker_ids": brokers} for one in numbers]
        response = client.ask(CREATE_TOPICS, topics=[topic | {"assignments": assignments}])
        assert codes(response.topics) == [code]
    for ids, code in (([1], ErrorCode.invalid_replica_assignment), (brokers, ErrorCode.none)):
        topics = [topic | {"assignments": [{"broker_ids": ids}]}]
        assert codes(client.ask(CREATE_PARTITIONS, topics=topics).results) == [code]


def test_partitions_are_described_in_pages(sprawl):
    first, second = sprawl.topic(2, "a"), sprawl.topic(3, "b")
    topics, cursor, pages = [{"name": one} for one in (second, "missing", first)], None, []
    with Client(sprawl, 0, topics=topics, response_partition_limit=2) as client:
        while cursor or not pages:
            response = client.ask(DESCRIBE_PARTITIONS, cursor=cursor)
            pages.append(
                [(t.name, p.partition_index) for t in response.topics for p in t.partitions]
            )
            cursor = response.next_cursor and asdict(response.next_cursor)
    assert pages == [[(first, 0), (first, 1)], [(second, 0), (second, 1)], [(second, 2)]]
    assert response.topics[-1].error_code == ErrorCode.unknown_topic_or_partition


def test_log_directories_have_the_sizes_of_local_replicas(sprawl, client):
    topic = sprawl.topic(3)
    sprawl.publish(topic, ["x" * 1000], 1)

    def sizes():
        wanted = [{"topic": name, "partitions": [0, 1, 9]} for name in (topic, "missing")]
        (directory,) = client.ask(DESCRIBE_LOG_DIRS, topics=wanted).results
        return [one.partition_size >= 1000 for t in directory.topics for one in t.partitions]

    eventually(lambda: sizes() == [False, True])


def test_a_replica_can_only_stay_in_its_log_directory(sprawl, client):
    topics = [{"name": sprawl.topic(), "partitions": [0, 1]}]
    eventually(lambda: not client.metadata(topics[0]["name"]).topics[0].error_code)
    (directory,) = client.ask(DESCRIBE_LOG_DIRS, topics=[]).results
    for path, expected in (
        (directory.log_dir, [ErrorCode.none, ErrorCode.replica_not_available]),
        ("/elsewhere", [ErrorCode.log_dir_not_found] * 2),
    ):
        (result,) = client.ask(ALTER_LOG_DIRS, dirs=[{"path": path, "topics": topics}]).results
        assert codes(result.partitions) == expected


def test_elections_and_reassignments_change_nothing(sprawl, client):
    topic = sprawl.topic()
    placed = client.metadata(topic).topics[0].partitions[0]
    response = client.ask(ELECT_LEADERS, topic_partitions=[{"topic": topic, "partitions": [0, 1]}])
    is_preferred = placed.leader_id == placed.replica_nodes[0]
    assert codes(response.replica_election_results[0].partition_result) == [
        ErrorCode.election_not_needed if is_preferred else ErrorCode.preferred_leader_not_available,
        ErrorCode.unknown_topic_or_partition,
    ]
    moves = [{"replicas": replicas} for replicas in (placed.replica_nodes, [1], None)]
    response = client.ask(REASSIGN, topics=[{"name": topic, "partitions": moves}])
    assert codes(response.responses[0].partitions) == [
        ErrorCode.none,
        ErrorCode.invalid_replica_assignment,
        ErrorCode.no_reassignment_in_progress,
    ]


def test_acls_quotas_and_scram_credentials_need_authentication(client):
    results = (
        client.ask(DESCRIBE_ACLS),
        *client.ask(CREATE_ACLS, creations=[{}]).results,
        *client.ask(DELETE_ACLS, filters=[{}]).filter_results,
    )
    assert codes(results) == [ErrorCode.security_disabled] * 3
    entries = [{"entity": [{}], "ops": [{"remove": remove}]} for remove in (False, True)]
    # As in Kafka, a repeated entity gets one error.
    assert codes(client.ask(ALTER_QUOTAS, entries=entries).entries) == [ErrorCode.invalid_request]
    results = [client.ask(ALTER_QUOTAS, entries=[one]).entries[0] for one in entries]
    assert codes(results) == [ErrorCode.invalid_request, ErrorCode.none]
    assert client.ask(DESCRIBE_QUOTAS).entries == ()
    users = [{"name": "alice"}]
    results = client.ask(ALTER_SCRAM, upsertions=[upsertion("alice", "secret")]).results
    assert codes(results) == [ErrorCode.invalid_request]
    assert codes(client.ask(DESCRIBE_SCRAM, users=users).results) == [ErrorCode.resource_not_found]


def test_brokers_are_listed_and_their_configs_are_read_only(sprawl):
    topic = sprawl.topic()
    with Client(sprawl, 99) as client:
        broker = {"resource_type": 4, "resource_name": str(client.metadata(topic).controller_id)}
        listed = [asdict(one) for one in client.ask(LIST_CONFIG_RESOURCES).config_resources]
        assert broker in listed and {"resource_type": 2, "resource_name": topic} in listed
        (described,) = client.ask(DESCRIBE_CONFIGS, resources=[broker]).results
        values = {one.name: one.value for one in described.configs if one.read_only}
        assert (values["auto.create.topics.enable"], values["log.retention.ms"]) == ("true", "-1")
        addresses = {f"PLAINTEXT://{sprawl.address(node)}" for node in sprawl.nodes}
        assert values["advertised.listeners"] in addresses
        for operation, code in ((0, ErrorCode.invalid_request), (1, ErrorCode.none)):
            configs = [{"name": "log.retention.ms", "value": "1", "config_operation": operation}]
            response = client.ask(ALTER_CONFIGS, resources=[broker | {"configs": configs}])
            assert codes(response.responses) == [code]


@pytest.mark.long
def test_admin_requests_wait_for_a_quorum(tmp_path):
    with deploy(tmp_path, 3) as sprawl, Client(sprawl, 99) as topics, Client(sprawl, 99) as configs:
        resource = {"resource_type": 2, "resource_name": sprawl.topic(), "configs": []}
        survivor, *others = sprawl.nodes
        for node in others:
            node._process.send_signal(signal.SIGSTOP)
        eventually(lambda: "no_quorum" in sprawl.http.put(f"{survivor.url}/v1/topics/probe").text)
        topic = {"name": "new", "num_partitions": 1, "replication_factor": -1}
        impatient = topics.ask(CREATE_TOPICS, topics=[topic], timeout=timedelta(0))
        assert codes(impatient.topics) == [ErrorCode.request_timed_out]
        create = topics.send(CREATE_TOPICS, 7, {"topics": [topic], "timeout": timedelta(minutes=1)})
        alter = configs.send(ALTER_CONFIGS, 1, {"resources": [resource]})
        for node in others:
            node._process.send_signal(signal.SIGCONT)
        assert codes(topics.receive(*create).topics) == [ErrorCode.none]
        assert codes(configs.receive(*alter).responses) == [ErrorCode.none]
