"""Produce a record with kafka-python, consume it in a group and print it.

Arguments: the library's directory, brokers, topic, SASL mechanism, user and password.
"""

import importlib
import sys
from contextlib import closing


def main(directory, brokers, topic, mechanism, user, password):
    sys.path.insert(0, directory)
    # The copy of six in kafka-python 2.0.2 uses an import hook that Python has removed.
    sys.modules["kafka.vendor.six.moves"] = importlib.import_module("six.moves")
    kafka = importlib.import_module("kafka")
    config = {
        "bootstrap_servers": brokers,
        "security_protocol": "SASL_PLAINTEXT",
        "sasl_mechanism": mechanism,
        "sasl_plain_username": user,
        "sasl_plain_password": password,
        "api_version_auto_timeout_ms": 60_000,
    }
    with closing(kafka.KafkaProducer(retries=100, **config)) as producer:
        producer.send(topic, b"paid").get(60)
    config |= {"group_id": topic, "auto_offset_reset": "earliest"}
    with closing(kafka.KafkaConsumer(topic, **config)) as consumer:
        sys.stdout.buffer.write(next(consumer).value + b"\n")
        consumer.commit()


if __name__ == "__main__":
    main(*sys.argv[1:])
