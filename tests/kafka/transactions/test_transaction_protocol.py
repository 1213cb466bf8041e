"""Exact transactional requests. The same tests run against Apache Kafka, as the specification."""

from datetime import timedelta
from functools import partial

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.apache import apache_kafka
from tests.support.kafka.deployment import deploy, unique
from tests.support.kafka.transactions import (
    ADD_PARTITIONS,
    DESCRIBE_PRODUCERS,
    END,
    INIT,
    LIST,
    Transactor,
    ports_of,
)
from tests.support.kafka.wire import Wire
from tests.support.polling import until

APACHE_SETTINGS = {
    "transaction.state.log.replication.factor": 1,
    "transaction.state.log.min.isr": 1,
    "transaction.state.log.num.partitions": 1,
    "transaction.abort.timed.out.transaction.cleanup.interval.ms": 200,
}
both_versions = pytest.mark.parametrize("version", [1, 2])


@pytest.fixture(
    scope="module",
    params=[
        1,
        pytest.param(4, marks=pytest.mark.long),
        pytest.param(0, marks=[pytest.mark.long, pytest.mark.needs("apache-kafka")]),
    ],
    ids=["one-node", "four-nodes", "apache"],
)
def ports(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("protocol")
    if request.param:
        with deploy(directory, request.param) as deployment:
            yield ports_of(deployment.nodes)
    else:
        with apache_kafka(directory, APACHE_SETTINGS) as broker:
            yield [int(broker.address.rpartition(":")[2])]


@pytest.fixture
def topic(ports):
    name = unique("t")
    wanted = {"name": name, "num_partitions": 4, "replication_factor": -1}
    with Wire(ports[0]) as wire:
        request = {"topics": [wanted], "timeout": timedelta(seconds=30)}
        # A cluster that has just started may be moving the topic's slot.
        created = ErrorCode.none, ErrorCode.topic_already_exists
        until(lambda: wire.call(19, 7, request).topics[0].error_code in created)
        until(lambda: not wire.metadata(name).topics[0].error_code)
    return name


def test_transaction_version_2_is_advertised(ports):
    with Wire(ports[0]) as wire:
        client = {"client_software_name": "test", "client_software_version": "1"}
        features = wire.call(18, 3, client).finalized_features
    assert {one.name: one.max_version_level for one in features}["transaction.version"] == 2


@both_versions
def test_only_committed_transactions_are_read(ports, topic, version):
    producer = Transactor(ports, version).started()
    for value, end in [("a", producer.commit), ("b", producer.abort), ("c", producer.commit)]:
        assert not any(producer.send(topic, value, number) for number in range(4))
        assert not end()
    assert producer.producer[1] == (3 if version == 2 else 0)
    assert [producer.read(topic, number) for number in range(4)] == [["a", "c"]] * 4
    assert not producer.send(topic, "open")
    found = producer.fetch(topic)
    assert (found.last_stable_offset, found.high_watermark) == (6, 7)


@both_versions
def test_a_new_producer_fences_the_old_one_and_aborts_its_transaction(ports, topic, version):
    old, group = Transactor(ports, version).started(), unique("g")
    assert not old.send(topic, "old") and not old.commit_offset(group, topic, 5)
    new = Transactor(ports, version, name=old.name).started()
    assert new.producer[0] == old.producer[0]
    assert old.produce(topic, "late") == ErrorCode.invalid_producer_epoch
    assert old.produce(topic, "late", 1) == ErrorCode.invalid_producer_epoch
    assert old.commit_offset(group, topic, 6, adds_group=False) == ErrorCode.invalid_producer_epoch
    for request in (
        old.commit,
        old.abort,
        partial(old.add, topic),
        partial(old.init, is_recovery=True),
    ):
        assert request() == ErrorCode.producer_fenced
    assert old.ask(END, 1, {"committed": True}).error_code == ErrorCode.invalid_producer_epoch
    assert not new.send(topic, "new") and not new.commit()
    assert (new.read(topic), new.offset(group, topic)) == (["new"], -1)


@both_versions
def test_another_process_can_commit_with_the_producer_id_and_epoch(ports, topic, version):
    """Flink does this after a restart, and repeats it if it restarts again."""
    producer = Transactor(ports, version).started()
    assert not producer.send(topic, "a")
    assert not producer.clone().commit() and not producer.clone().commit()
    assert producer.read(topic) == ["a"]
    assert producer.clone().abort() == ErrorCode.invalid_txn_state


def test_a_late_end_does_not_end_the_next_transaction(ports, topic):
    producer = Transactor(ports).started()
    assert not producer.send(topic, "first")
    late = producer.clone()
    assert not producer.commit() and not producer.send(topic, "second")
    assert late.commit() == ErrorCode.producer_fenced
    assert not producer.abort()
    assert producer.read(topic) == ["first"]


@both_versions
def test_a_late_produce_does_not_reopen_a_transaction(ports, topic, version):
    producer = Transactor(ports, version).started()
    assert not producer.send(topic, "aborted")
    late = producer.clone()
    assert not producer.abort()
    producer.wait_for_state("CompleteAbort")
    expected = ErrorCode.invalid_producer_epoch if version == 2 else ErrorCode.transaction_abortable
    assert late.produce(topic, "late") == late.produce(topic, "late", 1) == expected
    assert late.commit_offset(unique("g"), topic, 1, adds_group=False) == expected
    assert producer.read(topic) == producer.read(topic, 1) == []


@both_versions
def test_ending_without_a_transaction(ports, version):
    producer = Transactor(ports, version).started()
    assert producer.commit() == ErrorCode.invalid_txn_state
    assert producer.abort() == (ErrorCode.none if version == 2 else ErrorCode.invalid_txn_state)
    assert producer.producer[1] == version - 1


@both_versions
def test_a_timeout_aborts_and_the_producer_can_recover(ports, topic, version):
    producer = Transactor(ports, version, timeout_s=0.3).started()
    assert not (producer.add(topic) if version == 1 else producer.produce(topic, "lost"))
    producer.wait_for_state("CompleteAbort")
    assert producer.produce(topic, "late") == ErrorCode.invalid_producer_epoch
    expected = ErrorCode.invalid_txn_state if version == 2 else ErrorCode.producer_fenced
    assert producer.commit() == expected
    producer.timeout_s = 60
    assert not producer.init(is_recovery=True)
    assert not producer.send(topic, "kept") and not producer.commit()
    assert producer.read(topic) == ["kept"]


def test_a_repeated_epoch_bump_returns_the_same_epoch(ports):
    producer = Transactor(ports, 1).started()
    retry = producer.clone()
    assert not producer.init(is_recovery=True) and not retry.init(is_recovery=True)
    assert producer.producer == retry.producer == (producer.producer[0], 1)


@both_versions
def test_offsets_are_unstable_until_the_transaction_ends(ports, topic, version):
    producer, group = Transactor(ports, version).started(), unique("g")
    for offset, end, expected in [(3, producer.commit, 3), (7, producer.abort, 3)]:
        assert not producer.commit_offset(group, topic, offset)
        assert producer.offset(group, topic) == ErrorCode.unstable_offset_commit
        assert producer.offset(group, topic, is_stable=False) == (-1 if offset == 3 else 3)
        assert not end()
        until(lambda expected=expected: producer.offset(group, topic) == expected)


def test_the_later_of_two_offset_commits_wins(ports, topic):
    first, second, group = Transactor(ports).started(), Transactor(ports).started(), unique("g")
    assert not first.commit_offset(group, topic, 1) and not second.commit_offset(group, topic, 2)
    for producer in (second, first):
        assert not producer.commit()
        producer.wait_for_state("CompleteCommit")
    assert first.offset(group, topic) == 2


def test_offsets_of_a_stale_group_member_are_rejected(ports, topic):
    producer, group = Transactor(ports).started(), unique("g")
    assert not producer.commit_offset(group, topic, 1)
    protocols = [{"name": "p", "metadata": b""}]
    join = {"group_id": group, "protocol_type": "test", "protocols": protocols}
    joined = producer.ask(11, 0, join | {"session_timeout": timedelta(seconds=60)})
    commit = partial(producer.commit_offset, group, topic, 2)
    generation = joined.generation_id
    assert (
        commit(member_id="other", generation_id_or_member_epoch=generation)
        == ErrorCode.unknown_member_id
    )
    member_id = joined.member_id
    assert (
        commit(member_id=member_id, generation_id_or_member_epoch=generation + 1)
        == ErrorCode.illegal_generation
    )
    assert not commit(member_id=member_id, generation_id_or_member_epoch=generation)


def test_invalid_requests(ports, topic):
    for timeout_s in (0, 3600):
        assert (
            Transactor(ports, timeout_s=timeout_s).init() == ErrorCode.invalid_transaction_timeout
        )
    producer = Transactor(ports, 1).started()
    assert producer.ask(INIT, 4, {"transactional_id": ""}).error_code == ErrorCode.invalid_request
    topics = [{"name": topic, "partitions": [0, 9]}]
    (result,) = producer.ask(
        ADD_PARTITIONS, 3, {"v3_and_below_topics": topics}
    ).results_by_topic_v3_and_below
    assert {
        one.partition_index: one.partition_error_code for one in result.results_by_partition
    } == {
        0: ErrorCode.operation_not_attempted,
        9: ErrorCode.unknown_topic_or_partition,
    }
    producer.producer = producer.producer[0] + 1, 0
    for request in (
        producer.commit,
        partial(producer.add, topic),
        partial(producer.produce, topic, ""),
    ):
        assert request() == ErrorCode.invalid_producer_id_mapping


def test_a_transaction_ends_although_a_topic_was_deleted(ports, topic):
    producer = Transactor(ports).started()
    assert not producer.send(topic, "a")
    producer.ask(20, 5, {"topic_names": [topic], "timeout": timedelta(seconds=30)})
    assert not producer.commit()
    producer.wait_for_state("CompleteCommit")


def test_transactions_and_producers_are_described(ports, topic):
    producer = Transactor(ports).started()
    assert not producer.send(topic, "a", 2)
    found = producer.describe()
    assert (found.transaction_state, found.transaction_timeout.seconds) == ("Ongoing", 60)
    assert (found.producer_id, found.producer_epoch) == producer.producer
    assert [(one.topic, one.partitions) for one in found.topics] == [(topic, (2,))]

    def listed(**filters):
        with Wire(coordinator_port) as wire:
            response = wire.call(LIST, 2, {"transactional_id_pattern": None} | filters)
        return producer.name in {one.transactional_id for one in response.transaction_states}

    coordinator_port = producer.port
    assert listed() and listed(state_filters=["Ongoing"], producer_id_filters=[found.producer_id])
    assert listed(transactional_id_pattern="txn-.*")
    assert not listed(state_filters=["Empty"]) and not listed(duration_filter=600_000)
    assert not listed(transactional_id_pattern="txn-") and not listed(producer_id_filters=[-5])
    topics = [{"name": topic, "partition_indexes": [2]}]
    (active,) = producer.ask(
        DESCRIBE_PRODUCERS, 0, {"topics": topics}, lambda one: one.topics[0].partitions[0]
    ).active_producers
    assert (active.producer_id, active.producer_epoch) == producer.producer
    assert (active.last_sequence, active.current_txn_start_offset) == (0, 0)
    assert Transactor(ports).describe().error_code == ErrorCode.transactional_id_not_found
