"""An idempotent producer continues in order after the broker has lost its state."""

import aiokafka
import confluent_kafka

from tests.support.kafka.nodes import address, http
from tests.support.kafka.wire import values


async def test_clients_continue_in_a_recreated_topic(node, wire, topic):
    config = {"enable.idempotence": True, "batch.num.messages": 1}
    pipelined = confluent_kafka.Producer({"bootstrap.servers": address(node), **config})
    sent = [bytes([number]) for number in range(10)]
    async with aiokafka.AIOKafkaProducer(
        bootstrap_servers=address(node), enable_idempotence=True
    ) as serial:
        for _ in range(2):
            http(node, "DELETE", f"/v1/topics/{topic}")
            http(node, "PUT", f"/v1/topics/{topic}", json={})
            for value in sent:
                pipelined.produce(topic, value)
            assert pipelined.flush(60) == 0
            await serial.send_and_wait(topic, b"last")
            assert values(wire.fetch(topic)) == [*sent, b"last"]
