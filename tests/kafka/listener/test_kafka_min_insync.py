"""``acks=all`` waits for ``min.insync.replicas``, even if that is more than a majority."""

import signal
from datetime import timedelta

import pytest

from sprawl.kafka.errors import ErrorCode
from tests.support.kafka.deployment import deploy, wait_for_balance
from tests.support.kafka.nodes import connect
from tests.support.kafka.wire import PRODUCE, batch, produce_request
from tests.support.polling import until


@pytest.mark.long
def test_a_batch_that_the_third_replica_lacks_is_not_acknowledged(tmp_path):
    with deploy(tmp_path, 3) as sprawl:
        wait_for_balance(sprawl)
        topic = sprawl.topic(config={"min.insync.replicas": "3"})
        leader_id = sprawl.get(f"/v1/topics/{topic}")["partitions"][0]["leader"]
        leader, _, follower = sorted(
            sprawl.nodes, key=lambda node: node.settings["nodeId"] != leader_id
        )
        with connect(leader) as wire:

            def produce(size, timeout_s=60):
                request = produce_request(topic, batch(bytes(size)))
                response = wire.call(
                    PRODUCE, 8, request | {"timeout": timedelta(seconds=timeout_s)}
                )
                return response.responses[0].partition_responses[0].error_code

            # The larger request is parsed as a stream.
            sizes = 1, 3_000_000
            for size in sizes:
                until(lambda size=size: not produce(size))
            follower._process.send_signal(signal.SIGSTOP)
            try:
                codes = {produce(size, timeout_s=0.5) for size in sizes}
            finally:
                follower._process.send_signal(signal.SIGCONT)
            assert codes <= {
                ErrorCode.request_timed_out,
                ErrorCode.not_enough_replicas_after_append,
                ErrorCode.not_enough_replicas,
            }
            until(lambda: not produce(1))
