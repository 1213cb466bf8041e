"""The record feed knows every slot that a new leader has to load."""

from unittest.mock import AsyncMock, Mock

from sprawl.delivery.record_feed import RecordFeed
from sprawl.delivery.state.records import ACK_KEYS_KEY, key_in_slot


async def test_a_slot_is_used_if_its_first_offset_was_deleted_before_the_scan():
    pending = [(key_in_slot(7) + b"i" + bytes(16), bytes(16)), (ACK_KEYS_KEY, b"")]
    feed = RecordFeed(
        replicas=Mock(unsealed_subscriptions=list, take_subscription_records=lambda: pending),
        reader=Mock(read_sealed=AsyncMock(return_value={})),
        delivery=Mock(),
        holds=Mock(),
        migration=Mock(supersede=lambda _: set()),
        on_markers=Mock(),
        load_soon=Mock(),
    )
    await feed.scan()
    assert feed.used_slots == {7}
