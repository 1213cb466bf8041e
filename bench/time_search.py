"""The CPU time of a search by timestamp in records that are much older than their append time.

    python -m bench.time_search --records 2000000

Each row but the first follows a restart, so no index page is cached.
"""

import argparse
import random
import struct
import sys
import tempfile
import time
from contextlib import closing
from pathlib import Path
from statistics import mean
from typing import Final

from aiokafka.record.util import calc_crc32c

from bench.scaling.nodes import cpu_s
from tests.support.cloud.queries import settings_of
from tests.support.cloud.tier import to_cloud
from tests.support.cloud.transactions import restore_bucket
from tests.support.kafka.extended_records import produce
from tests.support.kafka.nodes import KafkaNodes, connect, http
from tests.support.kafka.timestamps import MAX_TIMESTAMP, found, stamped
from tests.support.nodes.process import NodeProcess

TOPIC: Final = "copied"
FIRST_MS: Final = 1_600_000_000_000
STEP_MS: Final = 15_000
BATCH_RECORDS: Final = 2_000
SEARCHES_COUNT: Final = 40
TARGET_MS: Final = 20
SETTLE_S: Final = 11


def fill(node: NodeProcess, count: int) -> None:
    """Produce ``count`` records of 100 bytes, with ascending timestamps."""
    http(node, "PUT", f"/v1/topics/{TOPIC}", json={})
    template = stamped([at * STEP_MS for at in range(BATCH_RECORDS)], 100)
    for offset in range(0, count, BATCH_RECORDS):
        times = (FIRST_MS + at * STEP_MS for at in (offset, offset + BATCH_RECORDS - 1))
        checked = template[21:27] + struct.pack(">qq", *times) + template[43:]
        produce(node, TOPIC, template[:17] + calc_crc32c(checked).to_bytes(4) + checked)


def node_cpu_ms(node: NodeProcess) -> float:
    """Return the CPU time of a node and its worker processes."""
    lists = Path(f"/proc/{node.pid}/task").glob("*/children")
    children = [int(pid) for file in lists for pid in file.read_text().split()]
    return 1000 * sum(map(cpu_s, [node.pid, *children]))


def measure(name: str, node: NodeProcess, count: int) -> bool:
    """Print the cost of searches, and return whether their mean meets the target."""
    time.sleep(SETTLE_S)
    offsets = random.Random(1).sample(range(count), SEARCHES_COUNT)
    searches = [(FIRST_MS + at * STEP_MS, at) for at in offsets] + [(MAX_TIMESTAMP, count - 1)]
    costs = []
    with connect(node) as wire:
        for wanted, offset in searches:
            before = node_cpu_ms(node)
            assert found(wire, TOPIC, wanted) == (offset, FIRST_MS + offset * STEP_MS)
            costs.append(node_cpu_ms(node) - before)
    print(f"| {name} | {mean(costs):.1f} | {costs[0]:.1f} | {max(costs):.1f} | {costs[-1]:.1f} |")
    return mean(costs) <= TARGET_MS


def main() -> int:
    """Run the benchmark. Return 1 if it misses the target."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--records", type=int, default=2_000_000)
    count = max(1, parser.parse_args().records // BATCH_RECORDS) * BATCH_RECORDS
    print("| CPU ms | Mean | First | Slowest | `MAX_TIMESTAMP` |\n|---|---|---|---|---|")
    with tempfile.TemporaryDirectory() as folder, closing(KafkaNodes(Path(folder))) as nodes:
        (objects := Path(folder, "objects")).mkdir()
        node = nodes.start("a", **settings_of(objects))
        fill(node, count)
        results = [measure("Memory and disk", node, count)]
        for name in ("Disk", "Bucket"):
            if name == "Bucket":
                to_cloud(node, TOPIC)
            node.stop()
            node.start()
            results.append(measure(name, node, count))
        restored, _ = restore_bucket(nodes, "b", [node], objects)
        results.append(measure("After `tier restore`", restored, count))
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
