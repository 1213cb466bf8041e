"""The choice of segments bounds both the bucket's size and the bytes written."""

from hypothesis import given
from hypothesis import strategies as st

from sprawl.cloud.cleanup.selection import select_segments, split_into_batches
from sprawl.cloud.commit.slot_requests import SegmentUsage
from sprawl.cloud.commit.usage_tracking import select_worthwhile


@given(st.lists(st.tuples(st.integers(1, 1 << 26), st.integers(0, 100)), max_size=30))
def test_space_and_write_amplification_are_bounded(segments):
    usages = [
        SegmentUsage(str(at), size, {0: (size, 100 - percent, percent)}, [(9, 0, 1, 0)][:percent])
        for at, (size, percent) in enumerate(segments)
    ]
    stored = sum(one.size_bytes for one in usages)
    live = stored - sum(one.reclaimable_bytes for one in usages)
    ordered = select_segments(usages, is_full=True)
    estimates = [(one.key, one.size_bytes, one.reclaimable_bytes) for one in ordered]
    candidates = select_worthwhile(estimates, stored, stored - live)
    selected = select_segments([one for one in usages if one.key in candidates], is_full=False)
    assert stored - sum(one.reclaimable_bytes for one in selected) <= 1.4 * live
    assert all(one.size_bytes <= 3.5 * one.reclaimable_bytes for one in selected)
    assert [one for batch in split_into_batches(selected) for one in batch] == selected
