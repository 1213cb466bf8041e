"""Prepare a seek, and reject one that would skip a message whose dead letter cannot be stored."""

from typing import Final

from sprawl._native import message_id_parse
from sprawl.broker.services import BrokerServices
from sprawl.broker.subscriptions.admin import (
    flush_dead_letters,
    locate_delays,
    skipped_letter_error,
)
from sprawl.delivery.rpc.messages import RejectedLetter
from sprawl.delivery.subscriptions.positions import Offsets
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.delivery.transactions.records import TopicPartition
from sprawl.errors import Unavailable

_MS_NS: Final = 1_000_000


async def prepare_seek(broker: BrokerServices, name: str, start: str | Offsets) -> None:
    """Store a subscription's pending dead letters, which a seek to ``start`` would discard.

    A seek to the position of a rejected one, or to an earlier position, delivers it again. Raises
    Conflict for any other seek of its partition, and Unavailable if the position is unknown.
    """
    delivery = broker.delivery
    if start != "earliest" and remote_shards_of(live := delivery.table.get(name)) is None:
        await locate_delays(broker.disk_waits, live)
    rejected = await flush_dead_letters(delivery, name, () if isinstance(start, str) else start)
    if not rejected or not isinstance(start, str) or start == "earliest":
        return
    first_rejected: dict[tuple[int, int], tuple[int, RejectedLetter]] = {}
    for letter in sorted(rejected, key=lambda one: message_id_parse(one.message_id)):
        topic_id, number, offset, _ = message_id_parse(letter.message_id)
        first_rejected.setdefault((topic_id, number), (offset, letter))
    positions = await delivery.positions.resolve_all(name, delivery.table.get(name).config, start)
    for slot, (partition, target, since_ns) in positions:
        if partition in first_rejected:
            offset, letter = first_rejected[partition]
            if target > offset or (
                since_ns
                and await _precedes(broker, TopicPartition(*partition, slot), offset, since_ns)
            ):
                raise skipped_letter_error(letter)


async def _precedes(
    broker: BrokerServices, partition: TopicPartition, offset: int, since_ns: int
) -> bool:
    """Return True if a message precedes the time of a seek that is not resolved to an offset yet.

    A negative ``since_ns`` refers to record timestamps, and a positive one to append times.
    """
    if since_ns < 0:
        query = partition, -since_ns // _MS_NS
        return (await broker.storage.time_lookup.find_offsets([query]))[query] > offset
    query = partition, offset
    if (
        append_ns := (await broker.storage.time_lookup.find_append_times([query])).get(query)
    ) is None:
        detail = f"the search by time failed in partition {partition.partition}; retry the request"
        raise Unavailable(detail, retry_after_s=1)
    return append_ns < since_ns
