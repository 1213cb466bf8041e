"""A producer and a reader on different nodes follow changes to their topic."""

import pytest

from sprawl import errors
from sprawl.client.sync import Client, Outgoing
from tests.support.nodes.cluster import until_all_vote
from tests.support.nodes.sharded import until_settled
from tests.support.polling import until


@pytest.mark.long
@pytest.mark.no_failover
def test_growth_rejection_and_recreation_on_three_nodes(nodes):
    first = nodes.start("one")
    second, third = nodes.start("two", first), nodes.start("three", first)
    until_all_vote(nodes.all)
    until_settled(nodes.all)
    batch = [Outgoing(data=str(n), key=str(n)) for n in range(40)]
    with Client(first.url) as admin, Client(second.url) as writer, Client(third.url) as consumer:
        admin.topics().put("t", max_message_bytes=10)
        with pytest.raises(errors.TooLarge):
            writer.publish_batch("t", ["a", bytes(11), "b"])
        reader = consumer.read("t", on_gap="skip")
        assert [next(reader).text for _ in range(2)] == ["a", "b"]

        def round_trip():
            receipts = writer.publish_batch("t", batch)
            assert {next(reader).id for _ in batch} == {receipt.id for receipt in receipts}
            return {receipt.partition for receipt in receipts}

        admin.topics().put("t", partitions=4)
        until(lambda: round_trip() == {0, 1, 2, 3})
        admin.topics().delete("t")
        assert round_trip() == {0}
        assert reader.gaps_count == 1
