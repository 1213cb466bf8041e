"""Counts and previewed cuts contain the truth, whatever has left a partition's offsets empty."""

from random import Random
from unittest.mock import Mock

import pytest

from sprawl.broker.interests.counts import Messages
from sprawl.broker.removal import cuts
from sprawl.broker.topics.retention import Retention
from tests.support.storage.local import SECOND, Storage
from tests.unit.log.transactions.history import History

_SETTINGS = {"count": "count", "size": "bytes", "age": "age_s"}


@pytest.fixture
async def history(tmp_path):
    node = Storage(tmp_path, 1)
    node.open()
    yield History(node)
    await node.tier.stop()


async def write(history, rng, causes, expired):
    """Append batches of uneven sizes, with the chosen causes of empty offsets among them."""
    node = history.node
    for _ in range(rng.randint(2, 5)):
        for _ in range(rng.randint(1, 4)):
            node.append("t", 1, rng.choice([10, 300, 5_000]))
            history.end += 1
        if "ttl" in causes:
            for ttl_s in rng.choices([0, 1], k=3):
                line = b'{"payload":"0"%s}' % (b',"ttl_s":1' * ttl_s)
                node.engine.publish_json("t", line, node.now_ns)
                expired |= {history.end} if ttl_s else set()
                history.end += 1
            await history.sync()
        if "transactions" in causes:
            await history.write_randomly(rng, 5)
    await history.finish_all(is_commit=rng.random() < 0.5)


@pytest.mark.parametrize("limit", _SETTINGS)
@pytest.mark.parametrize("causes", ["", "ttl", "transactions", "ttl transactions"])
@pytest.mark.parametrize("seed", range(3))
async def test_a_cut_is_what_retention_removes(history, monkeypatch, seed, causes, limit):
    rng, node, expired = Random(f"{seed} {causes} {limit}"), history.node, set()
    started_ns = node.now_ns
    if seed:
        await write(history, rng, causes, expired)
        await node.tier.evict_memory()
    await write(history, rng, causes, expired)
    node.now_ns += 3 * SECOND
    while node.engine.sweep(node.now_ns):
        pass
    present = set(range(history.end)) - expired - history.model.aborted - history.model.markers
    messages = Messages(node.engine, history.partition)
    for _ in range(30):
        start, end = sorted(rng.choices(range(history.end + 1), k=2))
        count = messages.count((start, end))
        assert count.least <= len(present & set(range(start, end))) <= count.most
        assert count.is_exact or "ttl" in causes
    assert messages.count((0, history.end)).least == len(present)

    highest = {"count": len(present), "size": node.held("t")["bytes"]}
    value = rng.randint(1, highest.get(limit, (node.now_ns - started_ns) // SECOND))
    retention = Retention.of({"retention": {_SETTINGS[limit]: value}})
    finder = cuts.Cuts(node.engine, Mock(), node.tier.lookups)
    exact = (await finder.find(messages, retention, limit, node.now_ns)).offset
    monkeypatch.setattr(cuts, "_BATCHES_MAX", 1)
    bounded = (await finder.find(messages, retention, limit, node.now_ns)).offset

    node.engine.topics.put("t", {"retention": {_SETTINGS[limit]: value}})
    for _ in range(20):
        node.engine.sweep(node.now_ns)
        await node.tier.maintenance.step()

    def removed_below(offset):
        return sum(one < offset for one in present)

    removed = removed_below(node.held("t")["low_offset"])
    assert removed_below(exact.least) == removed == removed_below(exact.most)
    assert removed_below(bounded.least) <= removed <= removed_below(bounded.most)
