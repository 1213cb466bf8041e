"""Transactions survive crashes, pauses and moves of their coordinator."""

import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import count

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.deployment import deploy, eventually, wait_for_balance
from tests.support.kafka.transactions import END, RETRIABLE, Transactor, ports_of
from tests.support.kafka.wire import Wire
from tests.support.polling import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def four_nodes(tmp_path_factory):
    with deploy(tmp_path_factory.mktemp("failover"), 4) as deployment:
        yield deployment


@pytest.fixture
def sprawl(four_nodes):
    wait_for_balance(four_nodes)
    with four_nodes.clients:
        yield four_nodes


def coordinator_of(sprawl, producer):
    # Only the coordinator can tell that the producer id is wrong.
    producer.ask(END, 3, {"producer_id": 0})
    return sprawl.nodes[ports_of(sprawl.nodes).index(producer.port)]


@contextmanager
def paused(sprawl, node, producer):
    producer.ports = ports_of(one for one in sprawl.nodes if one is not node)
    node._process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        node._process.send_signal(signal.SIGCONT)
        producer.ports = ports_of(sprawl.nodes)


def steps_of(producer, topic, value, end):
    sends = [partial(producer.send, topic, str(value), number) for number in range(4)]
    return [
        lambda: any(send() for send in sends),
        partial(producer.commit_offset, f"group-of-{topic}", topic, value),
        end,
    ]


def assert_committed(producer, topic, values):
    for number in range(4):
        assert producer.read(topic, number) == list(map(str, values))
    eventually(lambda: producer.offset(f"group-of-{topic}", topic) == values[-1])


@pytest.mark.parametrize(("nodes_count", "version"), [(1, 1), (1, 2), (4, 2)])
def test_the_coordinator_crashes_after_each_step(tmp_path, nodes_count, version):
    with deploy(tmp_path, nodes_count) as sprawl:
        if nodes_count > 1:
            wait_for_balance(sprawl)
        topic, producer = (
            sprawl.topic(4),
            Transactor(ports_of(sprawl.nodes), version, timeout_s=600),
        )
        node = coordinator_of(sprawl, producer.started())
        for value, end in [(1, producer.commit), (2, producer.abort)]:
            for step in steps_of(producer, topic, value, end):
                assert not step()
                node.kill()
                node.start()
        assert_committed(producer, topic, [1])


@pytest.mark.parametrize("version", [1, 2])
def test_the_slot_moves_away_for_each_step_and_back(sprawl, version):
    """The first coordinator keeps its memory, and must not use it when it leads again."""
    topic = sprawl.topic(4)
    producer = Transactor(ports_of(sprawl.nodes), version, timeout_s=600).started()
    node = coordinator_of(sprawl, producer)
    for step in [producer.init, *steps_of(producer, topic, 1, producer.commit)]:
        with paused(sprawl, node, producer):
            assert not step()
        until(lambda: coordinator_of(sprawl, producer) is node, timeout_s=180, interval_s=1)
    assert producer.describe().transaction_state in ("PrepareCommit", "CompleteCommit")
    assert not any(step() for step in steps_of(producer, topic, 2, producer.commit))
    assert_committed(producer, topic, [1, 2])


def test_a_replaced_coordinator_gives_only_retriable_errors(sprawl):
    topic = sprawl.topic()
    producer = Transactor(ports_of(sprawl.nodes), 1, timeout_s=600).started()
    assert not producer.send(topic, "first") and not producer.commit()
    node = coordinator_of(sprawl, producer)
    with Wire(producer.port) as repeated, Wire(producer.port) as newer:
        repeated.metadata()
        newer.metadata()
        with paused(sprawl, node, producer):
            # The old state would report the first as committed, and the second as fenced.
            assert not producer.send(topic, "aborted")
            first = repeated.send(END, 3, producer.identity() | {"committed": True})
            assert not producer.init()
            second = newer.send(END, 3, producer.identity() | {"committed": True})
        assert repeated.receive(*first).error_code in RETRIABLE
        assert newer.receive(*second).error_code in RETRIABLE
    assert producer.read(topic) == ["first"]


@pytest.mark.parametrize("version", [1, 2])
def test_reported_outcomes_hold_with_one_second_timeouts_and_pauses(sprawl, version):
    with ThreadPoolExecutor() as pool:
        topic, is_running, committed = sprawl.topic(4), True, []

        def work(producer):
            for number in count():
                if not is_running:
                    return
                value = f"{producer.name}:{number}"
                failure = any(producer.send(topic, value, at) for at in range(4))
                code = ErrorCode.transaction_abortable if failure else producer.commit()
                if code:
                    producer.started()
                else:
                    committed.append(value)

        producers = [Transactor(ports_of(sprawl.nodes), version, timeout_s=1) for _ in range(2)]
        workers = [pool.submit(work, one.started()) for one in producers]
        try:
            for node in sprawl.nodes:
                probe = Transactor([], timeout_s=1)
                with paused(sprawl, node, probe):
                    # The pause lasts until another transaction has timed out.
                    assert not probe.started().add(topic)
                    probe.wait_for_state("CompleteAbort")
            count_before = len(committed)
            until(lambda: len(committed) > count_before, "transactions commit again")
        finally:
            is_running = False
        for worker in workers:
            worker.result()
        for number in range(4):
            assert sorted(producers[0].read(topic, number)) == sorted(committed)
