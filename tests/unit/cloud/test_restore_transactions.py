"""A restore from the bucket keeps all of a transaction's rows or none, wherever uploads stopped."""

from functools import partial
from itertools import count
from random import Random

import pytest

from sprawl._native import state_entries, state_pack
from sprawl.cloud.store.transaction_index import (
    ENTRY,
    BuildTransactions,
    PartitionCommit,
    decode_index,
    encode_index,
    find_commits,
)
from sprawl.cloud.tools.restore_transactions import find_partial_transactions
from sprawl.errors import ObjectDamaged

TOPIC, PARTITIONS, BATCH, COMMIT = 9, range(3), 0, 2


def write_transactions(rng):
    """Return each partition's entries, and each transaction's (partition, offset, time) rows."""
    logs, transactions, clock = [[] for _ in PARTITIONS], [], count(1)

    def append(partition, producer_id, epoch, kind):
        offset, now_ns = len(logs[partition]), next(clock)
        logs[partition].append((TOPIC, offset, producer_id, now_ns, 1, epoch, partition, 0, kind))
        return partition, offset, now_ns

    def produce(producer_id, bump):
        for number in range(8):
            rows, partitions = [], rng.choices(PARTITIONS, k=3)
            for partition in partitions:
                rows.append(append(partition, producer_id, number * bump, BATCH))
                yield True
            for partition in set(partitions):
                *_, ended_ns = append(partition, producer_id, (number + 1) * bump, COMMIT)
                yield True
            transactions.append((rows, ended_ns))

    running = [produce(producer_id, producer_id % 2) for producer_id in range(4)]
    while running:
        if not next(producer := rng.choice(running), False):
            running.remove(producer)
    return logs, transactions


def test_transactions_are_whole_or_hidden():
    for seed in range(50):
        logs, transactions = write_transactions(rng := Random(seed))
        ends, indexes = [rng.randrange(len(log)) for log in logs], {}
        for log, end in zip(logs, ends, strict=True):
            entries = log[:end] + [one for one in log[end:] if one[-1] == COMMIT]
            commits = find_commits(b"".join(ENTRY.pack(*one) for one in entries), {0})
            indexes[len(indexes)] = decode_index(encode_index(BuildTransactions(commits)))
        lost = [ns for rows, _ in transactions for at, offset, ns in rows if offset >= ends[at]]
        hidden = find_partial_transactions(
            dict.fromkeys(indexes, 0), partial(map, indexes.get), min(lost)
        )
        assert hidden.proves_atomicity
        for rows, ended_ns in transactions:
            (is_restored,) = {
                offset < ends[at] and not hidden.contains((TOPIC, at), offset)
                for at, offset, _ in rows
            }
            assert is_restored or ended_ns > min(lost)


@pytest.mark.parametrize(
    ("index", "point_ns", "proves_atomicity"),
    [
        (None, 5, False),
        (None, 10**18, True),
        (BuildTransactions(), 0, True),
        (BuildTransactions([PartitionCommit(TOPIC, 0, 0, 1, 0, 0, 9, [(0, 1)])]), 0, False),
    ],
)
def test_nothing_is_hidden_without_an_index_or_a_recovery_point(index, point_ns, proves_atomicity):
    hidden = find_partial_transactions({"build": 9}, lambda builds: [index] * len(builds), point_ns)
    assert (hidden.records_count, hidden.proves_atomicity) == (0, proves_atomicity)


def test_a_large_index_spans_many_keys_and_needs_all_of_them():
    random = Random(1)
    index = BuildTransactions(
        [
            PartitionCommit(TOPIC, 0, 0, random.getrandbits(60), 0, 0, at, [(at, at + 1)])
            for at in range(20_000)
        ]
    )
    values = state_pack([(key, None) for key in encode_index(index)])
    keys = [key for value in values for key, _ in state_entries(value)]
    assert len(values) > 1
    assert decode_index([TOPIC.to_bytes(8), *reversed(keys)]) == index
    with pytest.raises(ObjectDamaged, match="corrupt transaction index"):
        decode_index(keys[:-1])
