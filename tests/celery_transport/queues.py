"""Shorthands for Kombu's API."""

from kombu import Queue

from tests.support.polling import TIMEOUT_S


def declare(connection, name="jobs", *arguments, **options):
    queue = Queue(name, *arguments, channel=connection, **options)
    queue.declare()
    return queue


def publish(connection, body, routing_key="jobs", **options):
    connection.Producer().publish(body, routing_key=routing_key, **options)


def consume(connection, *queues, **options):
    received = []
    connection.Consumer(queues, on_message=received.append, **options).consume()
    return received


def receive(connection, received):
    connection.drain_events(timeout=TIMEOUT_S)
    return received[-1]
