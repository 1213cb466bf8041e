"""Removing and restoring the entries of sparse fragments in any order, checked against the original bytes."""

import tempfile
from itertools import accumulate, pairwise
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sprawl._native import cut_log, reshape_log
from sprawl.clock import SystemClock
from sprawl.errors import LogDamaged
from sprawl.limits import DISK_VALUE_BYTES_MAX
from sprawl.log.index.windows import Window
from sprawl.log.recovery.scan import corrupt_ranges
from sprawl.log.store.fragments.rewrites import plan_sparse
from sprawl.log.store.log_store import LogStore
from sprawl.log.store.payloads import LogBytes, Pruned
from tests.models import batch, envelope
from tests.support.storage.payloads import use_small_rewrites

_OWN = 3
"""Stands for an internal record in slot 0."""

_SIZES = st.one_of(st.integers(0, 200), st.integers(0, 9_000), st.sampled_from([32_600, 70_000]))
_ENVELOPES = st.lists(st.tuples(st.integers(0, _OWN), _SIZES), min_size=1, max_size=40)


def _envelope(number: int, slot: int, size: int) -> bytes:
    fields = envelope.Envelope(4 if slot == _OWN else 1, slot % _OWN, 1, 0, number, 9, 1, 0, 1)
    record = batch.Record(0, value=bytes([number]) * size)
    return envelope.seal(fields, batch.encode([record], number, 1))


def _store(directory: Path) -> LogStore:
    return LogStore(directory, disk_bytes_max=0, is_new=True, clock=SystemClock(), is_volatile=True)


@pytest.mark.long
@settings(max_examples=60, deadline=None)
@given(_ENVELOPES, st.integers(1, 40), st.integers(1, 100_000), st.data())
def test_unpruned_entries_keep_their_bytes_and_positions(
    made: list[tuple[int, int]], per_commit: int, step_bytes: int, data: st.DataObject
) -> None:
    parts = [_envelope(number, *one) for number, one in enumerate(made)]
    lsns = [*accumulate(map(len, parts), initial=0)]
    log, shed, counted = b"".join(parts), set[int](), 0
    # Windows start at entry boundaries, which need not be commit boundaries.
    ends = sorted({0, lsns[-1], *data.draw(st.lists(st.sampled_from(lsns), max_size=2))})
    windows = [Window(first, end, 0, 0, 0, 0) for first, end in pairwise(ends)]
    with (
        tempfile.TemporaryDirectory() as folder,
        _store(Path(folder)) as store,
        pytest.MonkeyPatch.context() as patch,
    ):
        use_small_rewrites(patch.setattr, step_bytes)
        for at in range(0, len(parts), per_commit):
            store.payloads.append(lsns[at], parts[at : at + per_commit])
        for _ in range(4):
            window = data.draw(st.sampled_from(windows))
            slots = data.draw(st.sets(st.integers(0, _OWN - 1)))
            back = data.draw(st.sets(st.sampled_from(sorted(shed)))) if shed else set()
            for step in store.payloads.split((window.first_lsn, window.end_lsn)):
                inside = {at for at in range(len(parts)) if step[0] <= lsns[at] < step[1]}
                fills = [(lsns[at], parts[at]) for at in sorted(back & inside)]
                going = {at for at in inside - shed if made[at][0] in slots}
                planned = plan_sparse(
                    store.payloads, step, [(lsns[at], lsns[at + 1]) for at in sorted(going)], fills
                )
                assert (planned is not None) == bool(fills or going)
                if planned is not None:
                    store.rewrite(planned[0])
                    counted += planned[1]
                shed = (shed | going) - (back & inside)

            assert counted == sum(len(parts[at]) for at in shed)
            found = store.payloads.read_ranges([*zip(lsns, map(len, parts), strict=False)])
            places = enumerate(pairwise(lsns))
            assert found == [Pruned(*place) if at in shed else parts[at] for at, place in places]
            at = data.draw(st.integers(0, len(log) - 1))
            for part in store.payloads.iter_range(at):
                assert part.lsn == at
                at = part.lsn + len(part.data) if isinstance(part, LogBytes) else part.end_lsn
                assert isinstance(part, Pruned) or part == LogBytes(part.lsn, log[part.lsn : at])
            assert (at, store.payloads.bounds()) == (len(log), (0, len(log)))
            assert all(
                len(value) <= DISK_VALUE_BYTES_MAX
                for _, value in store.payloads.iter_fragments(0, len(log))
            )
            assert not any(
                corrupt_ranges(store.payloads, one.first_lsn, one.end_lsn) for one in windows
            )


@pytest.mark.parametrize("fault", ["not shed", "too long", "flipped", "twice"])
def test_backfill_accepts_only_a_valid_entry_at_a_pruned_position(fault: str) -> None:
    gone, kept = _envelope(0, 1, 10), _envelope(1, 2, 10)
    span = 0, len(gone + kept)
    sparse = reshape_log(cut_log(0, [gone, kept]), span, [(0, len(_envelope(0, 1, 10)))], [])
    assert sparse is not None
    fills = {
        "not shed": [(len(gone), kept)],
        "too long": [(0, _envelope(0, 1, 11))],
        "flipped": [(0, gone[:-1] + b"!")],
        "twice": [(0, gone)] * 2,
    }
    with pytest.raises(LogDamaged):
        reshape_log(sparse[0], span, [], fills[fault])


def test_corrupt_fragment_is_not_pruned() -> None:
    log = _envelope(0, 1, 10) + _envelope(1, 2, 10)
    ((key, value),) = cut_log(0, [log])
    corrupt = bytes(memoryview(value))[:-1] + b"!"  # type: ignore[arg-type]
    with pytest.raises(LogDamaged, match="checksum"):
        reshape_log([(key, corrupt)], (0, len(log)), [(0, len(_envelope(0, 1, 10)))], [])
