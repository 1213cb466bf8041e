"""The configs and records that the copier sends to the target."""

from unittest.mock import AsyncMock

import msgspec
import pytest

from sprawl.limits import IMPORT_OFFSETS_MAX
from sprawl.mirror.kafka_cluster import Configs, Identity
from sprawl.mirror.pipeline import Pipeline, Transfer
from sprawl.mirror.records import REQUEST_BYTES, Chunk, encode_chunks, encode_request
from sprawl.mirror.selection import Partition
from sprawl.mirror.topic_plan import select_configs


@pytest.mark.parametrize("sizes", [[1], [1] * 16, [0] * 65_536, [5, 2 << 20, 5, 600_000, 600_000]])
def test_chunks_join_into_one_array(sizes):
    records = [[10 + 2 * n, -1, None, bytes(size), None] for n, size in enumerate(sizes)]
    chunks = encode_chunks(records)
    assert all(len(one.data) <= REQUEST_BYTES or one.records_count == 1 for one in chunks)
    assert chunks[-1].end_offset == records[-1][0] + 1
    body = encode_request(7, 5, 3, [*chunks, Chunk(1 << 40)])
    assert msgspec.msgpack.decode(body) == [7, 5, 1 << 40, 3, records]


def test_inherited_retention_is_copied_and_unusable_configs_are_named():
    inherited = {"retention.ms": "604800000", "cleanup.policy": "delete", "segment.ms": "1000"}
    own = {
        "compression.type": "zstd",
        "confluent.tier.enable": "true",
        "leader.replication.throttled.replicas": "0:1",
        "min.insync.replicas": "2",
    }
    selected, (unknown, replicas) = select_configs(Configs(inherited | own, set(own)), 1)
    assert selected == {"retention.ms": "604800000", "compression.type": "zstd"}
    assert "confluent.tier.enable" in unknown and "min.insync.replicas=2" in replicas


async def test_a_gap_that_exceeds_the_limit_of_an_import_is_crossed_in_steps():
    offsets = [0, 1, 3 * IMPORT_OFFSETS_MAX, 3 * IMPORT_OFFSETS_MAX + 1]
    pipeline = Pipeline(AsyncMock(), target := AsyncMock(), 0)
    pipeline._identities = AsyncMock()
    transfer = Transfer(Partition("t", 0), Identity("east", "id"), 0, 0, 0)
    async with pipeline._senders:
        pipeline._enqueue(transfer, encode_chunks([(at, 0, None, b"", None) for at in offsets]))
    end, imported = 0, []
    for call in target.import_records.call_args_list:
        expected_end, _, new_end, _, records = msgspec.msgpack.decode(call.args[1])
        assert expected_end == end < new_end <= end + IMPORT_OFFSETS_MAX
        assert all(end <= one[0] < new_end for one in records)
        end, imported = new_end, imported + [one[0] for one in records]
    assert imported == offsets
