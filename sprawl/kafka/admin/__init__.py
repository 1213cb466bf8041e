"""Kafka's topic and configuration APIs. The ``*_api`` modules handle the requests.

Topic operations go through ``sprawl.kafka.topic_client``, which runs them with the caller's rights
on the node that leads the topic.
"""
