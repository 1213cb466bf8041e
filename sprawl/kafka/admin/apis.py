"""The administrative rows of the API table."""

from functools import partial

from sprawl.kafka.admin import (
    acls_api,
    configs_api,
    partitions_api,
    quotas_api,
    scram_api,
    topics_api,
)
from sprawl.kafka.api import Api


def admin_apis() -> list[Api]:
    """Return the administrative APIs."""
    return [
        Api(19, 2, 7, topics_api.create_topics),
        Api(20, 1, 6, topics_api.delete_topics),
        Api(21, 0, 2, topics_api.delete_records),
        Api(29, 1, 3, acls_api.describe_acls),
        Api(30, 1, 3, acls_api.create_acls),
        Api(31, 1, 3, acls_api.delete_acls),
        Api(32, 1, 4, configs_api.describe_configs),
        Api(33, 0, 2, partial(configs_api.alter_configs, is_incremental=False)),
        Api(34, 1, 2, partitions_api.alter_replica_log_dirs),
        Api(35, 1, 4, partitions_api.describe_log_dirs),
        Api(37, 0, 3, topics_api.create_partitions),
        Api(43, 0, 2, partitions_api.elect_leaders),
        Api(44, 0, 1, partial(configs_api.alter_configs, is_incremental=True)),
        Api(45, 0, 1, partitions_api.alter_partition_reassignments),
        Api(46, 0, 0, partitions_api.list_partition_reassignments),
        Api(48, 0, 1, quotas_api.describe_client_quotas),
        Api(49, 0, 1, quotas_api.alter_client_quotas),
        Api(50, 0, 0, scram_api.describe_scram_credentials),
        Api(51, 0, 0, scram_api.alter_scram_credentials),
        Api(74, 0, 1, configs_api.list_config_resources),
        Api(75, 0, 0, partitions_api.describe_topic_partitions),
    ]
