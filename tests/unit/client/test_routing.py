"""Client routing matches the golden files."""

import json
import random
from pathlib import Path

from sprawl.client import backend
from sprawl.client.pure.murmur import murmur2
from sprawl.client.routing import partition_of, slot_of

GOLDEN = json.loads((Path(__file__).parents[2] / "golden" / "ids.json").read_text(encoding="utf-8"))


def test_slots_match_golden_file() -> None:
    assert [[n, p, slot_of(n, p)] for n, p, _ in GOLDEN["slots"]] == GOLDEN["slots"]


def test_key_partitions_match_golden_file() -> None:
    assert [[k, c, partition_of(bytes.fromhex(k), c)] for k, c, _ in GOLDEN["keys"]] == GOLDEN[
        "keys"
    ]


def test_both_implementations_of_murmur2_agree() -> None:
    keys = [random.Random(size).randbytes(size) for size in range(40)]
    assert list(map(murmur2, keys)) == list(map(backend.murmur2, keys))
