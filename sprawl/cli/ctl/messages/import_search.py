"""Find out which unconfirmed records of an interrupted import are stored."""

import time
from collections.abc import Mapping
from contextlib import aclosing

from sprawl.cli.ctl.common import output
from sprawl.cli.ctl.messages.import_checkpoints import Checkpoint
from sprawl.client import Client, Outgoing
from sprawl.client.topics import TopicDetails
from sprawl.errors import SprawlError


async def find_stored_lines(
    client: Client, topic: TopicDetails, checkpoint: Checkpoint, messages: Mapping[int, Outgoing]
) -> set[int]:
    """Search the topic for the idempotency keys of ``messages``, and return their line numbers.

    Sending them again would be safe only within the topic's deduplication window.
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
    is_late = time.time() - checkpoint.sent_s >= topic.config.get("dedup_window_s", 0)
    if problem and is_late and (unknown := messages.keys() - stored):
        output.print_stderr(
            f"warning: lines {min(unknown)} to {max(unknown)} may be stored twice, because the "
            f"deduplication window has passed and they cannot be looked up: {problem}"
        )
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
