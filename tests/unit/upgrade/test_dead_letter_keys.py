"""Shared ids get the keys that 0.2.0 gives them. tests/compat checks plain message ids."""

from sprawl.broker.dead_letters.loop_detection import DeadLetterPath
from sprawl.upgrade.dead_letter_keys import dead_letter_key_in_upgrade


def test_a_third_hop_has_the_old_key_unless_it_was_redriven():
    first, redriven = (
        dead_letter_key_in_upgrade(0xAB, DeadLetterPath(("a", "b"), "id-0-7", count).shared_id)
        for count in ("", "1")
    )
    assert first == "ab/root/id-0-7"
    assert redriven != first
