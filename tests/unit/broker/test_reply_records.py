"""The records of replies are loaded with their slot, and deleted with their replies."""

import hashlib

import pytest

from sprawl._native import slot_of
from sprawl.broker.replies import ReplyStore
from sprawl.delivery.reply_records import ReplyRecords
from sprawl.limits import REPLY_TTL_S

REPLY_ID = hashlib.sha256(b"secret").hexdigest()
REPLY = b"x" * 200_000


class Node:
    """A reply store whose log is the dictionary ``log``."""

    has_disk = True

    def __init__(self, log):
        self.log, self.now_s = log, 0
        self.records = ReplyRecords(self)
        self.records.load(slot_of("t", 0), dict(log))
        self.store = ReplyStore(now_s=lambda: self.now_s)
        self.store.attach(self.records)

    def write_all(self, slot, records):
        assert slot == slot_of("t", 0)
        for key, value in records:
            if value is None:
                del self.log[key]
            else:
                self.log[key] = value


@pytest.fixture
async def first():
    node = Node({})
    node.store.put("t", REPLY_ID, REPLY, "worker")
    node.store.persist("t", REPLY_ID)
    return node


async def test_only_the_current_leader_deletes_an_expired_reply(first):
    first.records.unload([slot_of("t", 0)])
    first.now_s = REPLY_TTL_S
    assert await first.store.receive("t", "secret", 0) is None
    second = Node(first.log)
    assert "worker" in second.store.usage()[1]
    assert await second.store.receive("t", "secret", 0) == REPLY
    second.now_s = REPLY_TTL_S
    assert await second.store.receive("t", "secret", 0) is None
    assert second.log == {}


@pytest.mark.parametrize("missing", [min, max])
async def test_an_incomplete_reply_is_deleted(first, missing):
    del first.log[missing(first.log)]
    second = Node(first.log)
    assert await second.store.receive("t", "secret", 0) is None
    assert second.log == {}


async def test_the_record_of_a_received_reply_is_deleted_before_it_expires(first):
    assert await first.store.receive("t", "secret", 0) == REPLY
    assert first.log
    first.now_s = 5
    assert await first.store.receive("t", "secret", 0) == REPLY
    assert first.log == {}


async def test_many_records_are_deleted_in_steps(first):
    for number in range(2_000):
        first.store.put("t", str(number), b"1")
        first.store.persist("t", str(number))
    first.now_s = REPLY_TTL_S
    first.store.usage()
    assert 0 < len(first.log) < 2_000
    while first.store.unreceived_slots():
        pass
    assert first.log == {}
