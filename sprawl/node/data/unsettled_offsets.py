"""Find how far subscriptions have settled the partitions of a restored log, without a node."""

from collections import defaultdict
from collections.abc import Mapping

from sprawl._native import TopicTrie, progress_kept_from
from sprawl.broker.topics.names import reads_topic, subscribed_names
from sprawl.delivery.registry import trie_entries
from sprawl.delivery.state.records import Partition, by_slot, progress_of, read_records
from sprawl.log.checkpoint.records import load_subscriptions
from sprawl.log.store.log_store import LogStore


def find_unsettled_offsets(
    store: LogStore, topics: Mapping[Partition, str]
) -> dict[Partition, int]:
    """Return a lower bound for the unsettled offsets of each partition that has a subscription.

    ``topics`` has the partitions to look for, each with the name of its topic.
    """
    slotted, unslotted = by_slot(load_subscriptions(store.state))
    configs, trie = {}, TopicTrie()
    # A partition can have records of several revisions.
    offsets: defaultdict[tuple[int, Partition], list[int]] = defaultdict(list)
    for records in (unslotted, *slotted.values()):
        for number, stored in read_records(records).items():
            configs[number] = stored.config
            trie.insert(trie_entries(number, stored.config))
        for key, value in records.items():
            if (parsed := progress_of(key, value)) is not None and parsed[1] in topics:
                number, partition, _, progress = parsed
                offsets[number, partition].append(progress_kept_from(progress))
    unsettled = {}
    for partition, topic in topics.items():
        names = subscribed_names(topic)
        matched = {number for numbers in trie.matches(list(names)) for number in numbers}
        if readers := [number for number in matched if reads_topic(configs[number], names)]:
            # Missing progress means offset 0.
            unsettled[partition] = min(min(offsets.get((one, partition), [0])) for one in readers)
    return unsettled
