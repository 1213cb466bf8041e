"""Unreceived replies use bounded memory, and do not block other replies."""

import asyncio
import hashlib

import pytest

from sprawl._native import slot_of
from sprawl.broker.replies import ReplyStore
from sprawl.errors import RateLimited
from sprawl.limits import REPLY_ABANDONED_S, REPLY_TTL_S

# Ten of these fill the store.
REPLY = bytes(10_000)
STORE_BYTES = 110_000


class Replies:
    """A small store with a manual clock. Each reply's secret starts with its topic."""

    def __init__(self):
        self.now_s = 0.0
        self.store = ReplyStore(STORE_BYTES, lambda: self.now_s)

    def put(self, topic, *numbers, author=None):
        for number in numbers:
            reply_id = hashlib.sha256(f"{topic}{number}".encode()).hexdigest()
            self.store.put(topic, reply_id, REPLY, author)

    async def receive(self, topic, *numbers, wait_s=0):
        """Return those of ``numbers`` that have a reply."""
        return [n for n in numbers if await self.store.receive(topic, f"{topic}{n}", wait_s)]


async def test_received_replies_are_evicted_first_and_all_expire():
    replies = Replies()
    replies.put("t", *range(10))
    assert await replies.receive("t", 4, 4) == [4, 4]
    replies.put("t", 10)
    assert await replies.receive("t", 0, 4, 10) == [0, 10]
    replies.now_s = REPLY_TTL_S
    assert replies.store.usage() == (0, "")
    assert await replies.receive("t", *range(11)) == []


async def test_a_full_store_passes_replies_to_waiting_requesters():
    replies = Replies()
    replies.put("t", *range(10))
    with pytest.raises(RateLimited, match="106000 of them for topic t"):
        replies.put("t", 10)
    numbers = range(100, 200)
    waiting = [asyncio.create_task(replies.receive("t", n, wait_s=60)) for n in numbers]
    await asyncio.sleep(0)
    replies.put("t", *numbers)
    assert await asyncio.gather(*waiting) == [[n] for n in numbers]
    assert replies.store.usage() == (106_000, "topic t, with 106000")
    assert await replies.receive("t", *range(10)) == [*range(10)]


async def test_abandoned_replies_make_room_for_new_ones_of_their_owner():
    replies = Replies()
    replies.put("quiet", 0)
    for number in range(25):
        replies.now_s += REPLY_ABANDONED_S / 8
        replies.put("t", number)
    assert await replies.receive("t", *range(25)) == [*range(16, 25)]
    assert await replies.receive("quiet", 0) == [0]


@pytest.mark.parametrize("authors", [(None, None), ("greedy", "modest")])
async def test_the_owner_that_fills_the_store_loses_its_oldest_replies_to_others(authors):
    replies, (greedy, modest) = Replies(), authors
    topic = "other" if modest is None else "t"
    replies.put("t", *range(10), author=greedy)
    replies.put(topic, 20, 21, 22, author=modest)
    with pytest.raises(RateLimited):
        replies.put("t", 10, author=greedy)
    assert await replies.receive(topic, 20, 21, 22) == [20, 21, 22]
    assert await replies.receive("t", *range(10)) == [*range(3, 10)]


async def test_a_reply_after_a_wait_that_timed_out_is_stored():
    replies = Replies()
    assert await replies.receive("t", 0, wait_s=1e-9) == []
    replies.put("t", 0)
    assert replies.store.usage()[0] > len(REPLY)
    assert await replies.receive("t", 0) == [0]


async def test_only_unreceived_replies_are_listed_for_forwarding():
    replies, slot = Replies(), slot_of("t", 0)
    store = replies.store
    replies.put("t", 0)
    replies.put("t", 1, 2, author="shop")
    assert await replies.receive("t", 2) == [2]
    assert (store.unreceived_slots(), store.has_unreceived.is_set()) == ([slot], True)
    newest = store.newest_unreceived(slot)
    assert newest == ("t", hashlib.sha256(b"t1").hexdigest(), REPLY, "shop")
    store.discard("t", newest.reply_id)
    assert store.newest_unreceived(slot).author is None
    replies.now_s = REPLY_TTL_S
    assert (store.unreceived_slots(), store.has_unreceived.is_set()) == ([], False)
    assert store.newest_unreceived(slot) is None
