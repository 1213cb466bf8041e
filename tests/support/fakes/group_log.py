"""A stand-in for the engine that stores consumer groups."""

from types import SimpleNamespace

from sprawl.delivery.groups.table import Groups
from sprawl.delivery.state.records import Records, split_key
from sprawl.limits import TOPIC_STATE_BYTES_MAX


class Log:
    """An engine with one partition per topic, which keeps the latest record of each key."""

    has_all_metadata = False

    def __init__(self):
        self.topics = SimpleNamespace(get=self.get_topic)
        self.records = {}
        self.slots = set()
        self._slots_by_key = {}

    def record_subscriptions(self, slot, records, _now_ns):
        records = [(split_key(key)[1], value) for key, value in records if key.startswith(b"/")]
        self.slots |= {slot for _ in records}
        self._slots_by_key |= {key: slot for key, _ in records}
        assert all(len(value or b"") <= TOPIC_STATE_BYTES_MAX for _, value in records)
        self.records = {
            key: value for key, value in (self.records | dict(records)).items() if value
        }

    def get_topic(self, _name):
        partition = {"low_offset": 10, "high_offset": 1000, "records": 990}
        return {
            "topic_id": "a" * 13,
            "config": {},
            "partitions": [partition | {"slot": 0, "newest_ns": None}],
        }

    def topic_id_and_partitions(self, _name):
        return 0, 1

    def leads_topic(self, _name):
        return True

    def open(self, now_ns=int):
        groups = Groups(Records(self, has_disk=True, now_ns=int), self, now_ns=now_ns)
        by_slot = {}
        for key, value in self.records.items():
            by_slot.setdefault(self._slots_by_key[key], {})[key] = value
        for slot, found in by_slot.items():
            groups.load(slot, found)
        return groups
