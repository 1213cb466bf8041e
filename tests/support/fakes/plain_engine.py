"""A list-based fake of the native engine.

Topics have one partition by default, and every message goes to partition 0.
"""

import json
import re
from dataclasses import dataclass, field
from typing import Literal
from urllib.parse import parse_qs

from sprawl._native import Page, pattern_matches, topic_id_parse, topic_id_text
from sprawl.broker.engine import (
    PartitionInfo,
    Stats,
    StoredMessage,
    TierUsage,
    TopicInfo,
    TopicSummary,
)
from sprawl.errors import Conflict, Expired, NotFound
from sprawl.native_types import ReadRequest

DEFAULTS: dict[str, object] = {
    "partitions": 1,
    "retention": {"age_s": 0, "bytes": 0, "count": 0},
    "ttl_s": 0,
    "durability": "default",
    "discard": "old",
    "dedup_window_s": 600,
    "compaction": False,
    "cleanup_policy": "delete",
    "tombstone_retention_s": 86_400,
    "min_compaction_lag_s": 0,
    "partitioner": "xxh3",
    "max_message_bytes": 10 * 1024 * 1024,
}


@dataclass
class PlainTopic:
    name: str
    topic_id: str
    config: dict[str, object]
    created_ns: int
    messages: list[StoredMessage] = field(default_factory=list)


class PlainReader:
    def __init__(self, topic: PlainTopic, form: str, offset: int) -> None:
        self.topic, self.form, self.offset = topic, form, offset
        self.messages = self.label_bytes = 0
        self.is_cold = False
        self.limit: int | None = None

    @property
    def ended(self) -> bool:
        return self.limit is not None and self.offset >= self.limit

    @property
    def more(self) -> bool:
        return self.offset < len(self.topic.messages)

    @property
    def cursor(self) -> str:
        return f"at-{self.offset}"

    def label(self) -> None:
        pass

    def pull(self, bytes_max: int, messages_max: int, now_ns: int) -> bytes | None:
        given: list[bytes] = []
        if self.is_cold:
            messages_max = 0
        while self.more and len(given) < messages_max:
            item = self._item(self.offset)
            if given and sum(map(len, given)) + len(item) > bytes_max:
                break
            given.append(item)
            self.offset += 1
        self.messages = len(given)
        if not given:
            return None
        return b"".join(given)

    def _item(self, offset: int) -> bytes:
        stored = self.topic.messages[offset]
        if self.form == "ws-binary":
            return frame(2, stored["payload"])
        document = {
            "id": f"{self.topic.topic_id}-0-{offset}",
            "offset": offset,
            "payload": stored["payload"].decode(),
        }
        text = json.dumps(document, separators=(",", ":")).encode()
        return text + b"\n" if self.form == "ndjson" else frame(1, text)


def frame(opcode: int, data: bytes) -> bytes:
    """An unmasked WebSocket frame of a whole message."""
    head = bytes([0x80 | opcode])
    if len(data) < 126:
        return head + bytes([len(data)]) + data
    if len(data) < 65_536:
        return head + b"\x7e" + len(data).to_bytes(2, "big") + data
    return head + b"\x7f" + len(data).to_bytes(8, "big") + data


class PlainEngine:
    """Stores topics in a dictionary.

    ``expired`` lists expired offsets. ``cold`` lists disk-only offsets, which any page satisfies.
    ``mark_now`` is the commit sequence that writes wait for, or 0 without a disk tier.
    """

    def __init__(self) -> None:
        self.levels: tuple[str, ...] = ("memory",)
        self.mark_now = 0
        self.cold: set[tuple[str, int]] = set()
        self.topics: dict[str, PlainTopic] = {}
        self.deleted: dict[str, PlainTopic] = {}
        self.expired: set[tuple[str, int]] = set()
        self.keys: dict[str, tuple[PlainTopic, int]] = {}
        self.readers: list[PlainReader] = []
        self.now_ns = 1_767_225_600_000_000_000
        self.extra_counters: dict[str, int] = {}

    def publish(self, topic: str, payload: bytes, key: str | None = None) -> str:
        if topic not in self.topics:
            self.topic_put(topic, {})
        held = self.topics[topic]
        offset = len(held.messages)
        held.messages.append(
            {
                "topic": topic,
                "payload": payload,
                "key": None,
                "headers": [],
                "content_type": "text/plain",
                "timestamp_ms": self.now_ns // 1_000_000,
                "ttl_s": 0,
                "append_ns": self.now_ns,
                "due_ns": None,
            }
        )
        if key is not None:
            self.keys[key] = (held, offset)
        return f"{held.topic_id}-0-{offset}"

    leads_all = True
    is_caught_up = has_all_metadata = True

    def ask_quorum(self) -> bool:
        return False

    def topic_put(
        self, name: str, config: dict[str, object]
    ) -> Literal["created", "updated", "same"]:
        held = self.topics.get(name)
        if held is None:
            topic_id = topic_id_text(len(self.topics))
            self.topics[name] = PlainTopic(name, topic_id, {**DEFAULTS, **config}, self.now_ns)
            return "created"
        asked = config.get("partitions")
        if asked is not None and int(str(asked)) < int(str(held.config["partitions"])):
            raise Conflict(f"topic {name!r} has more partitions", location="/partitions")
        changed = {**held.config, **config}
        if changed == held.config:
            return "same"
        held.config = changed
        return "updated"

    def leads_slot(self, slot: int) -> bool:
        return True

    def mirror_topic(self, name: str) -> None:
        return None

    def mirror_topics(self) -> list[tuple[str, int, int, str, str]]:
        return []

    def topic_id_and_partitions(self, name: str) -> tuple[int, int] | None:
        if (topic := self.topic_get(name)) is None:
            return None
        return topic_id_parse(topic["topic_id"]) or 0, len(topic["partitions"])

    def topic_get(self, name: str) -> TopicInfo | None:
        held = self.topics.get(name)
        if held is None:
            return None
        partitions = [self._partition(held, n) for n in range(int(str(held.config["partitions"])))]
        return {
            "name": name,
            "topic_id": held.topic_id,
            "config": held.config,
            "partitions": partitions,
            "created_ns": held.created_ns,
        }

    def _partition(self, held: PlainTopic, number: int) -> PartitionInfo:
        messages = held.messages if number == 0 else []
        in_memory: TierUsage = {
            "records": len(messages),
            "bytes": sum(len(message["payload"]) for message in messages),
            "oldest_ns": messages[0]["append_ns"] if messages else None,
            "newest_ns": messages[-1]["append_ns"] if messages else None,
        }
        return {
            "partition": number,
            "slot": 7,
            "epoch": 1,
            "low_offset": 0,
            "high_offset": len(messages),
            **in_memory,
            "tiers": {"memory": in_memory},
        }

    def has_acknowledged_topic(self, pattern: str) -> bool:
        matching = (one for name, one in self.topics.items() if pattern_matches(pattern, name))
        return any(one.config["retention"].get("acknowledged") for one in matching)

    def has_topic_without_acknowledged_retention(self, pattern: str) -> bool:
        matching = (one for name, one in self.topics.items() if pattern_matches(pattern, name))
        return not all(one.config["retention"].get("acknowledged") for one in matching)

    def topic_entry(self, name: str) -> tuple[str, str, int, int, int | None] | None:
        if (held := self.topics.get(name)) is None:
            return None
        return name, held.topic_id, held.created_ns, int(str(held.config["partitions"])), None

    def topic_entries(
        self, after: tuple[int, int] | None, limit: int
    ) -> tuple[list[tuple[str, str, int, int, int | None]], tuple[int, int] | None]:
        page, after = self.topics_page("", after, limit)
        return [entry for one in page if (entry := self.topic_entry(one["name"]))], after

    def topics_page(
        self,
        prefix: str | tuple[str, ...],
        after: tuple[int, int] | None,
        limit: int,
        *,
        deleted: bool = False,
        search: str = "",
    ) -> tuple[list[TopicSummary], tuple[int, int] | None]:
        # The clock may be frozen, so use insertion order as creation order.
        topics = self.deleted if deleted else self.topics
        numbered = [(n, t) for n, t in enumerate(topics.values(), 1) if not after or n > after[0]]
        fitting = [
            (n, t)
            for n, t in numbered
            if t.name.startswith(prefix) and search.lower() in t.name.lower()
        ]
        page = fitting[:limit]
        next_after = (page[-1][0], 0) if len(fitting) > limit else None
        return [self._summary(topic) for _, topic in page], next_after

    def _summary(self, held: PlainTopic) -> TopicSummary:
        first = self._partition(held, 0)
        return {
            "name": held.name,
            "topic_id": held.topic_id,
            "partitions": int(str(held.config["partitions"])),
            "records": first["records"],
            "bytes": first["bytes"],
            "oldest_ns": first["oldest_ns"],
            "newest_ns": first["newest_ns"],
            "created_ns": held.created_ns,
            "tiers": first["tiers"],
        }

    @property
    def is_throttling(self) -> bool:
        return False

    def leads_topic(self, name: str) -> bool:
        return True

    def topic_delete(self, name: str, now_ns: int) -> bool:
        held = self.topics.pop(name, None)
        if held is None:
            return False
        self.deleted[name] = held
        return True

    def topic_plan_undelete(
        self, name: str, topic_id: str | None, *, rename: bool
    ) -> tuple[str, int]:
        if name not in self.deleted:
            raise NotFound(f"no topic {name} was deleted", code="topic_not_found")
        return name, 1

    def deleted_topics_with(self, name: str, setting: str) -> list[int]:
        return []

    def topic_undelete(
        self, name: str, topic_id: str | None = None, *, rename: bool = False
    ) -> str:
        if name not in self.deleted:
            raise NotFound(f"no topic {name} was deleted", code="topic_not_found")
        self.topics[name] = self.deleted.pop(name)
        return name

    def kept_until(self, since_ns: int, until_ns: int) -> int:
        return until_ns

    def is_dirty(self) -> bool:
        return False

    def mark(self) -> int:
        return self.mark_now

    def message(
        self,
        topic_id: str,
        partition: int,
        offset: int,
        page: Page | None = None,
        *,
        with_headers: bool = True,
    ) -> StoredMessage | ReadRequest | None:
        if (topic_id, offset) in self.expired:
            raise Expired(f"offset {offset} is gone by age")
        if (topic_id, offset) in self.cold and page is None:
            return ReadRequest(1, partition, offset, 0, offset + 1, 1)
        for held in self.topics.values():
            if held.topic_id == topic_id and partition == 0 and offset < len(held.messages):
                return held.messages[offset]
        return None

    def message_by_key(self, key: str) -> tuple[str, int, int] | None:
        if key not in self.keys:
            return None
        held, offset = self.keys[key]
        return held.topic_id, 0, offset

    def topics_for_segment(self, topic_ids: list[int]) -> list[tuple[int, str | None, list]]:
        names = {topic_id_parse(held.topic_id): name for name, held in self.topics.items()}
        return [(topic_id, names.get(topic_id), []) for topic_id in topic_ids]

    def unindexed(self, below_lsn: int) -> None:
        """Do nothing: this fake never evicts idempotency keys."""

    def reader(
        self, topic: str, query: bytes, form: str, last_event_id: str | None, now_ns: int
    ) -> PlainReader:
        held = self.topics.get(topic)
        if held is None:
            raise NotFound(f"topic {topic!r} does not exist", code="topic_not_found")
        start = parse_qs(query.decode()).get("from", ["earliest"])[0]
        offset = len(held.messages) if start == "latest" else 0
        if last_event_id is not None and (match := re.fullmatch(r"at-(\d+)", last_event_id)):
            offset = int(match[1])
        reader = PlainReader(held, form, offset)
        self.readers.append(reader)
        return reader

    def awaits_key_lookup(self, topic: str, key: str, now_ns: int) -> bool:
        return False

    def enable_key_checks(self) -> None:
        pass

    def partitions_with_job_ids(self, count_max: int) -> list[tuple[tuple[int, int], int]]:
        return []

    def take_partitioner_mismatches(self) -> list[tuple[str, str, int, int, int | None]]:
        return []

    def has_key_lookups(self) -> bool:
        return False

    def publish_json(
        self, topic: str, line: bytes, now_ns: int, address: str | None = None
    ) -> tuple[bytes, int]:
        members = json.loads(line)
        if not isinstance(members, dict) or "payload" not in members:
            return b'{"type":"urn:sprawl:problem:missing_member","status":400}\n', 0
        message_id = self.publish(topic, members["payload"].encode())
        receipt = json.dumps({"id": message_id, "topic": topic}).encode() + b"\n"
        return receipt, self.mark_now

    def memory_times(self) -> tuple[int, int] | None:
        times = [
            message["append_ns"] for topic in self.topics.values() for message in topic.messages
        ]
        return (min(times), max(times)) if times else None

    def topic_traffic(self, now_ns: int) -> list[tuple[str | None, int, int]]:
        return [
            (name, len(topic.messages), sum(len(one["payload"]) for one in topic.messages))
            for name, topic in self.topics.items()
        ]

    def publish_latency(self) -> tuple[list[int], int]:
        return [], 0

    def complete_publishes(self, count: int, started_ns: int, now_ns: int) -> None:
        """Ignore the durations: this model has no latency."""

    def stats(self) -> Stats:
        held = [m for topic in self.topics.values() for m in topic.messages]
        size = sum(len(message["payload"]) for message in held)
        counters = {
            "messages_received": len(held),
            "message_bytes": size,
            "route_cache_hits": 9,
            "route_cache_misses": 1,
            **self.extra_counters,
        }
        gauges = {
            "topics": len(self.topics),
            "messages": len(held),
            "log_bytes": size,
            "memory_bytes_max": 1 << 20,
        }
        return {"counters": counters, "gauges": gauges}
