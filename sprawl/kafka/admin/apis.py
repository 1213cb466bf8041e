"""The administrative rows of the API table."""

from functools import partial

from sprawl.kafka.admin import configs_api, topics_api
from sprawl.kafka.api import Api


def admin_apis() -> list[Api]:
    """Return the topic and configuration APIs, without the versions that use topic ids."""
    return [
        Api(19, 2, 6, topics_api.create_topics),
        Api(20, 1, 5, topics_api.delete_topics),
        Api(21, 0, 2, topics_api.delete_records),
        Api(32, 1, 4, configs_api.describe_configs),
        Api(33, 0, 2, partial(configs_api.alter_configs, is_incremental=False)),
        Api(37, 0, 3, topics_api.create_partitions),
        Api(44, 0, 1, partial(configs_api.alter_configs, is_incremental=True)),
        Api(46, 0, 0, topics_api.list_partition_reassignments),
    ]
