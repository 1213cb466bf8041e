"""The effects of removing a member."""

import pytest

from sprawl.broker.effects.cluster import preview_member_removal


@pytest.mark.parametrize("is_forced", [False, True])
def test_a_forced_removal_warns_that_messages_can_be_lost(is_forced):
    effects = preview_member_removal("n2", [], is_forced=is_forced)
    assert any("are lost permanently" in text for text in effects.texts) == is_forced
