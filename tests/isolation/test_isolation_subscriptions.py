"""Subscriptions deliver committed messages, and treat hidden offsets as settled."""

import time

import pytest

from tests.isolation.readers import assert_readers_agree, pairs, read_pages, subscribe
from tests.support.api.calls import ask, call
from tests.support.api.queues import payloads
from tests.support.polling import until


def test_the_backlog_counts_only_deliverable_messages(history, tier):
    queue = subscribe(history, order="none")
    history.interleave()
    history.write("a", "6")
    history.write(None, "7")
    history.move_to(tier)
    for left in range(5, 0, -1):
        assert queue.stat("backlog") == left
        queue.respond("ack", queue.take(1))
    assert (queue.pull(), queue.stat("backlog")) == ([], 0)
    history.commit("a")
    assert payloads(queue.take(2)) == ["6", "7"]
    assert (queue.stat("lost"), queue.dead_letters()) == (0, [])


def test_an_aborted_message_does_not_block_its_key(history, tier):
    queue = subscribe(history, order="key")
    for label, value in [("a", "1"), ("b", "aborted"), ("a", "2")]:
        history.write(label, value, key="k")
    history.abort("b")
    history.commit("a")
    history.move_to(tier)
    for value in ("1", "2"):
        taken = queue.take(1)
        assert (payloads(taken), queue.pull()) == ([value], [])
        queue.respond("ack", taken)


@pytest.mark.long
def test_a_seek_replays_only_committed_messages(history, tier):
    history.interleave()
    history.write("a", "6")
    history.move_to(tier)
    queue = subscribe(history, order="none", **{"from": "latest"})
    history.write("a", "7")
    history.commit("a")
    assert payloads(queue.take(2)) == ["6", "7"]
    for target in ("earliest", "-1h"):
        queue.call("seek", **{"from": target})
        assert payloads(queue.take(7)) == history.values()
    assert queue.stat("lost") == 0


def test_drop_oldest_counts_and_keeps_only_committed_messages(history):
    queue = subscribe(history, order="none", on_full="drop_oldest", max_in_flight=2)
    history.interleave()
    history.write(None, *(f"plain-{number}" for number in range(20)))
    history.write("a", *(f"aborted-{number}" for number in range(5)))
    history.abort("a")
    assert payloads(queue.take(2)) == history.values()[-2:]
    assert (queue.stat("dropped"), queue.stat("lost")) == (len(history.values()) - 2, 0)


@pytest.mark.long
def test_retention_stops_at_an_open_transaction_and_loses_only_messages(make_history, tier):
    history = make_history()
    queue = subscribe(history, order="none")
    history.interleave()
    history.write("a", "6")
    history.write(None, "7", "8")
    history.move_to(tier)
    set_config(history, retention={"age_s": 1})
    until(lambda: history.describe()["low_offset"] >= history.last_stable - 1)
    until(lambda: queue.stat("lost") == 5)
    set_config(history, retention={"age_s": 0})
    history.commit("a")
    assert payloads(queue.take(3)) == ["6", "7", "8"]
    assert queue.stat("lost") == 5


@pytest.mark.long
def test_acknowledged_retention_removes_trailing_hidden_offsets(make_history):
    history = make_history(retention={"acknowledged": True})
    queue = subscribe(history, order="none", hold_retention=True)
    history.write("a", "1")
    history.commit("a")
    queue.respond("ack", queue.take(1))
    history.write("a", "aborted")
    history.abort("a")
    until(lambda: history.describe()["low_offset"] == history.end)
    assert queue.stat("lost") == 0


@pytest.mark.long
def test_a_cursor_does_not_expire_with_hidden_offsets(history):
    history.write("a", "1")
    history.commit("a")
    of_partition = f"&partition={history.partition}"
    start = read_pages(history, f"earliest{of_partition}")[2]
    history.write("a", "aborted")
    history.abort("a")
    call(history.node, "POST", f"topics/{history.topic}:purge")
    until(lambda: history.describe()["low_offset"] >= history.end - 1)
    history.write(None, "2")
    page = ask(history.node, f"/v1/topics/{history.topic}/messages?from={start}{of_partition}")
    assert payloads(page["messages"]) == ["2"]


def test_uncommitted_records_do_not_count_towards_a_count_limit(make_history):
    history = make_history(retention={"count": 2})
    history.interleave()
    history.write("a", "open", "open", "open")
    until(lambda: read_pages(history)[0] == pairs(history.committed()[-2:]))
    history.abort("a")
    history.write(None, "6")
    until(lambda: read_pages(history)[0] == pairs(history.committed()[-2:]))


@pytest.mark.long
def test_only_committed_messages_are_lost_to_a_ttl(make_history):
    # The interleaved transactions must commit within the TTL.
    history = make_history(ttl_s=10)
    queue = subscribe(history, order="none")
    history.interleave()
    history.write("a", "expires while open")
    time.sleep(11)
    history.abort("a")
    assert queue.pull() == []
    until(lambda: (queue.stat("lost"), queue.stat("backlog")) == (5, 0), lambda: queue.stat("lost"))
    assert read_pages(history)[:2] == ([], [])


def set_config(history, **config):
    count = 16 if len(history.cluster) > 1 else 1
    call(history.node, "PUT", f"topics/{history.topic}", partitions=count, **config)


@pytest.mark.long
@pytest.mark.timeout(900)
def test_markers_older_than_the_exact_ones_are_not_lost(history):
    """A partition lists at most 1,024 ranges of hidden offsets."""
    history.write_many("a", 1_300)
    assert_readers_agree(history, limits=[1000])
    history.move_to("disk")
    assert_readers_agree(history, "-disk", limits=[1000])
