"""The offset sets of a redrive ledger, and the check for older cluster members."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sprawl.broker.dead_letters.redrive_ledger import OffsetSet
from sprawl.cluster.view import ClusterView, MemberView
from sprawl.errors import Conflict


@given(st.lists(st.tuples(st.integers(0, 20), st.integers(0, 20))))
def test_offset_set_matches_a_plain_set_and_merges_ranges(ranges):
    offsets, model = OffsetSet(), set()
    for start, end in ranges:
        offsets.add(start, end)
        model.update(range(start, end))
    assert offsets.bounds == sorted(set(offsets.bounds))
    for offset in range(21):
        assert (offset in offsets) == (offset in model)
        assert offsets.next_missing(offset) == min(set(range(offset, 22)) - model)


def test_an_older_member_is_named():
    old = MemberView(node_id="old", host="127.0.0.1", port=1, http_port=2, is_outdated=True)
    with pytest.raises(Conflict, match="node old is too old for a purge"):
        ClusterView(members=(old,), leader_id=None).require_upgraded("a purge")
