"""The native engine of the handler tests, with a disk that syncs and evicts only on request."""

import json
from base64 import b64encode

from sprawl._native import Engine
from tests.support.fakes.plain_node import START_NS
from tests.unit.log.engine.world import World


class LocalLog(World):
    def __init__(self, *, has_disk):
        engine = Engine(
            memory_bytes_max=16 << 20,
            chunk_bytes=1 << 12,
            dedup_keys_max=100,
            topics_max=100,
            seed=1,
            node_id="N1",
            disk_lsn=0 if has_disk else None,
        )
        super().__init__(engine, now_ns=START_NS)
        self.sync()

    def store(self, topic, payload, **fields):
        """Publish a message, make it visible to readers, and return its id."""
        line = json.dumps({"base64": b64encode(payload).decode(), **fields}).encode()
        receipt, _ = self.engine.publish_json(topic, line, self.now_ns)
        self.sync()
        return json.loads(receipt)["id"]
