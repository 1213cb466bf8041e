"""Push and delayed delivery wait for a transaction's outcome."""

from contextlib import closing

import pytest

from tests.isolation.history import History, Producers
from tests.isolation.readers import subscribe
from tests.support.api.queues import payloads
from tests.support.kafka.nodes import KafkaNodes
from tests.support.polling import until
from tests.support.programs.push_receiver import OK, Receiver

pytestmark = pytest.mark.long


def test_push_delivers_only_committed_messages(tmp_path):
    with closing(KafkaNodes(tmp_path)) as nodes:
        cluster = [nodes.start("a", SPRAWL_PUSH_ALLOW="127.0.0.0/8")]
        with closing(Producers(cluster)) as producers, Receiver(lambda _: OK) as receiver:
            history = History(cluster, producers)
            queue = subscribe(history, push={"url": receiver.url()})
            history.write(None, "1")
            history.write("a", "aborted")
            history.write("b", "2")
            history.commit("b")
            until(lambda: receiver.texts and not queue.stat("backlog"))
            assert receiver.texts == ["1"]
            history.abort("a")
            until(lambda: "2" in receiver.texts and not queue.stat("backlog"))
            assert (receiver.texts, queue.stat("lost")) == (["1", "2"], 0)


def test_a_delayed_message_needs_its_commit_and_its_time(history):
    queue = subscribe(history, order="none")
    history.write("a", "aborted", headers=[("", "sprawl-delay=1")])
    history.write("b", "due", headers=[("", "sprawl-delay=1")])
    history.write("b", "later", headers=[("", "sprawl-delay=3600")])
    assert queue.pull(wait_s=2) == []
    history.abort("a")
    history.commit("b")
    assert payloads(queue.take(1)) == ["due"]
    assert (queue.pull(), queue.stat("lost")) == ([], 0)
