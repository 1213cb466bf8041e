"""Generate requests that administer topics and their configs."""

from datetime import timedelta

from tests.kafka.differential.request_model import TopicId

_TIMEOUT = timedelta(seconds=30)
_TOPIC_RESOURCE = 2
_SET, _DELETE, _APPEND, _SUBTRACT = range(4)
# Valid and invalid values. None of them makes a broker remove records during a test.
_CONFIGS = {
    "cleanup.policy": (("delete", "compact", "compact,delete"), ("never",)),
    "compression.type": (("producer", "lz4", "uncompressed"), ("brotli", "")),
    "delete.retention.ms": (("0", "86400001"), ("-1",)),
    "max.message.bytes": (("1000", "100000"), ("-1", "2147483648")),
    "message.timestamp.type": (("CreateTime",), ("Now",)),
    "message.timestamp.before.max.ms": (("60000", "86400000"), ("-1",)),
    "min.cleanable.dirty.ratio": (("0.25",), ("1.5", "half")),
    "min.compaction.lag.ms": (("0", "1500"), ("-1",)),
    "min.insync.replicas": (("1",), ("0",)),
    "retention.bytes": (("-1", "1000000000"), ("1e9",)),
    "retention.ms": (("-1", "86400000"), ("-2", "soon")),
    "segment.bytes": (("1048576",), ("13",)),
    "unclean.leader.election.enable": (("true", "false"), ("yes",)),
}


def _config(choose):
    name = choose.choice(list(_CONFIGS))
    valid, invalid = _CONFIGS[name]
    value = choose.usually(choose.choice(valid), *invalid, None)
    return {"name": "no.such.config" if choose.chance(0.04) else name, "value": value}


def _resource(name):
    return {"resource_type": _TOPIC_RESOURCE, "resource_name": name}


def valid_topics(choose):
    """Return a CreateTopics request that gives a sequence something to work on."""
    topics = [
        {"name": name, "num_partitions": 2, "replication_factor": 1} for name in choose.topics[:2]
    ]
    return {"topics": topics, "timeout": _TIMEOUT}


def create_topics(choose, _version):
    def topic():
        return {
            "name": choose.topic(),
            "num_partitions": choose.usually(choose.randint(1, 3), -1, 0, -2),
            "replication_factor": choose.usually(1, -1, 0, 2),
            "configs": [_config(choose) for _ in range(choose.randrange(3))],
        }

    topics = choose.several(topic)
    return {"topics": topics, "timeout": _TIMEOUT, "validate_only": choose.chance(0.15)}


def delete_topics(choose, _version):
    name = choose.topic()
    by_name, by_id = {"name": name, "topic_id": None}, {"name": None, "topic_id": TopicId(name)}
    topic = choose.usually(choose.choice((by_name, by_id)), by_id | {"name": name})
    count = choose.usually(1, 2)
    return {"topic_names": [name] * count, "topics": [topic] * count, "timeout": _TIMEOUT}


def create_partitions(choose, _version):
    topics = choose.several(
        lambda: {"name": choose.topic(), "count": choose.randint(-1, 5), "assignments": None}
    )
    return {"topics": topics, "timeout": _TIMEOUT, "validate_only": choose.chance(0.15)}


def metadata(choose, version):
    topics = [{"name": name} for name in choose.several(choose.topic, 3)]
    if version >= 12 and choose.chance(0.4):
        topics = [{"name": None, "topic_id": TopicId(name)} for name in choose.distinct_topics()]
    elif version >= 1:
        topics = choose.usually(topics, None, [])
    return {"topics": topics, "allow_auto_topic_creation": choose.chance(0.3)}


def describe_configs(choose, _version):
    keys = [*choose.sample(list(_CONFIGS), 6), "no.such.config"]
    names = choose.distinct_topics()
    return {"resources": [_resource(name) | {"configuration_keys": keys} for name in names]}


def alter_configs(choose, _version):
    return _alter(choose, lambda: _config(choose))


def incremental_alter_configs(choose, _version):
    def change():
        operation = choose.usually(choose.choice((_SET, _SET, _DELETE)), _APPEND, _SUBTRACT)
        return _config(choose) | {"config_operation": operation}

    return _alter(choose, change)


def _alter(choose, change):
    # Kafka 4.4 may never respond to a request that repeats a resource.
    names = choose.distinct_topics()
    resources = [_resource(name) | {"configs": choose.several(change)} for name in names]
    return {"resources": resources, "validate_only": choose.chance(0.15)}


GENERATORS = {
    create_topics: 6,
    delete_topics: 1,
    create_partitions: 2,
    metadata: 4,
    describe_configs: 4,
    alter_configs: 2,
    incremental_alter_configs: 4,
}
"""The relative frequency of each generator, which is named after its API."""
