"""Find out which unconfirmed records of an interrupted import are stored."""

import time
from collections.abc import Mapping
from contextlib import aclosing
from typing import Final

from sprawl.cli.ctl.common import output
from sprawl.cli.ctl.messages.import_checkpoints import Checkpoint, layout_of
from sprawl.cli.ctl.messages.line_parsers import InputError
from sprawl.client import Client, Outgoing, bounds
from sprawl.client.topics import TopicDetails
from sprawl.errors import SprawlError

# The deduplication window must still be open at the producer's last retry.
_PUBLISH_S_MAX: Final = bounds.PRODUCER_TIMEOUT_S + bounds.ANSWER_TIMEOUT_S


async def find_stored_lines(
    client: Client,
    topic: TopicDetails,
    checkpoint: Checkpoint,
    messages: Mapping[int, Outgoing],
    *,
    allows_duplicates: bool,
) -> set[int]:
    """Search the topic for the idempotency keys of ``messages``, and return their line numbers.

    Sending them again would be safe only within the topic's deduplication window. Raises
    InputError if the other lines could be stored twice, unless ``allows_duplicates`` is set.
    """
    missing: set[object] = {one.idempotency_key for one in messages.values()}
    problem = ""
    try:
        if not await _discard_stored(client, topic, checkpoint.start_offsets, missing):
            problem = "the topic has removed messages since"
    except SprawlError as error:
        if error.code != "forbidden":
            raise
        problem = error.detail
    stored = {line for line, one in messages.items() if one.idempotency_key not in missing}
    if "compact" in topic.config.get("cleanup_policy", ""):
        # A value that compaction has removed must not replace the newer one.
        newest = {messages[line].key: line for line in sorted(stored)}
        stored.update(line for line, one in messages.items() if line < newest.get(one.key, 0))
    age_s = time.time() - checkpoint.sent_s
    is_late = age_s + _PUBLISH_S_MAX >= topic.config.get("dedup_window_s", 0)
    # A node looks for a generated key in its former partition only briefly after such a change.
    has_moved = checkpoint.layout != layout_of(topic)
    if problem and (is_late or has_moved) and (unknown := messages.keys() - stored):
        lines = f"lines {min(unknown)} to {max(unknown)}"
        if not allows_duplicates:
            reason = (
                "the topic's deduplication window does not cover sending them again"
                if is_late
                else "the topic's partitions have changed since"
            )
            raise InputError(
                f"{lines} may already be stored, and {reason}. They cannot be looked up: {problem}. "
                "Use --allow-duplicates to send them anyway"
            )
        output.print_stderr(f"warning: {lines} may be stored twice: {problem}")
    return stored


async def _discard_stored(
    client: Client, topic: TopicDetails, start_offsets: Mapping[int, int], keys: set[object]
) -> bool:
    """Remove the stored keys from ``keys``. Return False if some offsets are no longer readable."""
    is_complete = True
    for partition in topic.partitions:
        start = start_offsets.get(partition.partition, 0)
        if not keys or (partition.leader and start >= partition.high_offset):
            continue
        reader = client.read(
            topic.name,
            from_=f"offset:{start}",
            partition=partition.partition,
            follow=False,
            on_gap="skip",
        )
        async with aclosing(reader):
            async for page in reader.pages():
                keys.difference_update(message.idempotency_key for message in page)
                if not keys or (partition.leader and page[-1].offset >= partition.high_offset):
                    break
        is_complete &= not reader.gaps_count
    return is_complete
