"""Packed tables behave like sorted dictionaries, and fill their pages."""

import random

import pytest

from sprawl.log.store.log_store import LogStore
from sprawl.log.store.packed_table import PackedTables
from sprawl.system.clock import SystemClock


@pytest.fixture
def store(tmp_path):
    with LogStore(
        tmp_path, disk_bytes_max=0, is_new=True, clock=SystemClock(), is_volatile=True
    ) as opened:
        yield opened


def change(store, rows, check=lambda _: None):
    """Put or delete (table, key, value) rows. Return the estimated growth."""
    with store.state.view() as view:
        tables = PackedTables(view)
        for table, key, value in rows:
            if value is None:
                tables.delete(table, key)
            else:
                tables.put(table, key, value)
        check(tables)
        changes, growth = tables.collect_changes()
    store.state.put(*changes)
    return growth


def test_random_changes_match_a_dictionary(store):
    model, size = {b"x1": {}, b"x2": {}}, 0

    def check(tables):
        for table, values in model.items():
            rows, key = sorted(k + v for k, v in values.items()), random.randrange(700).to_bytes(2)
            assert list(tables.rows(table, key)) == [row for row in rows if row >= key]
            assert list(tables.rows_before(table, key)) == [r for r in rows[::-1] if r < key]
            assert all(tables.get(table, key) == value for key, value in values.items())

    for _ in range(100):
        table, first, rows = random.choice(list(model)), random.randrange(500), []
        deleted_share = random.choice([0, 0.5, 0.95, 1])
        for number in range(first, first + random.randrange(200)):
            key = number.to_bytes(2)
            model[table].pop(key, None)
            if random.random() >= deleted_share:
                model[table][key] = random.randbytes(*random.choices([0, 90, 5000], [20, 80, 1]))
            rows.append((table, key, model[table].get(key)))
        size += change(store, rows, check)
    size += change(store, [(table, key, None) for table in model for key in model[table]])
    assert (size, store.state.names(b"x")) == (0, [])


def test_appends_fill_pages_and_the_estimate_covers_them(store):
    empty_bytes = store.used_bytes()
    estimate = sum(
        change(store, [(b"x%d" % (n % 4), n.to_bytes(4), bytes(96)) for n in range(at, at + 40)])
        for at in range(0, 10_000, 40)
    )
    assert 0.99 * (store.used_bytes() - empty_bytes) <= estimate <= 1.15 * 100 * 10_000
