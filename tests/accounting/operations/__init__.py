"""The operations that a run chooses from. Importing a module registers its operations.

An operation sends requests through ``context.client`` and records their effect in
``context.model``. It raises NotApplicable, usually through ``context.choose``, if it has nothing to
act on. It returns only when its effect is decided, so that no timer races with the next step.
Overlapping operations run before each of its requests, and while it sleeps.
"""

# ruff: noqa: F401

from tests.accounting.operations.availability import fail_leader, stall_reader
from tests.accounting.operations.bucket_rules import (
    archive_segments,
    deny_bucket_writes,
    expire_control_objects,
)
from tests.accounting.operations.clocks import step_clocks, step_restored_clock
from tests.accounting.operations.corruption import corrupt_replica, corrupt_restored_node
from tests.accounting.operations.dead_letters import purge_dead_letters, redrive
from tests.accounting.operations.debouncing import replace_moved_jobs
from tests.accounting.operations.durability import fail_sync, publish_at_level, stall_syncs
from tests.accounting.operations.faults import (
    crash,
    fail_bucket_requests,
    fail_over,
    kill_all,
    partition_network,
    rejoin,
    restart,
)
from tests.accounting.operations.groups import (
    consume_in_group,
    delete_group,
    migrate_group,
    reset_group,
)
from tests.accounting.operations.hosts import skew_clock, wipe_node
from tests.accounting.operations.jobs import (
    abandon_prefetched,
    cancel,
    compete_for_key,
    drain,
    promote,
    pull,
    repeat_pull,
    request,
    retry_all,
    settle,
)
from tests.accounting.operations.limits import exceed_limit
from tests.accounting.operations.mirrors import create_mirror, import_records
from tests.accounting.operations.nodes import (
    decommission,
    drain_node,
    form_cluster,
    join,
    replace_node,
)
from tests.accounting.operations.previews import (
    confirm_outdated_preview,
    preview_changes,
    seek_after_preview,
)
from tests.accounting.operations.publishing import (
    outwait_dedup_window,
    produce,
    publish,
    publish_delayed,
    reject_publish,
    resend,
)
from tests.accounting.operations.registry import ENTRIES, OPERATIONS, Operation, Uses, operation
from tests.accounting.operations.restores import (
    back_up,
    restore_bucket,
    restore_bucket_as_it_is,
    restore_earlier_backup,
)
from tests.accounting.operations.retention import (
    compact,
    erase,
    expire,
    lower_retention,
    purge_topic,
    remove_acknowledged,
)
from tests.accounting.operations.rights import (
    deny_unrelated_topic,
    exceed_quota,
    read_foreign_dead_letters,
    revoke_by_token,
    revoke_right,
    rotate_token,
    use_foreign_names,
)
from tests.accounting.operations.space import churn_jobs
from tests.accounting.operations.steps import store_steps
from tests.accounting.operations.subscriptions import (
    change_topics,
    create_subscription,
    delete_subscription,
    edit,
    pause,
    seek,
    seek_partition,
)
from tests.accounting.operations.teams import (
    check_usage,
    probe_http_routes,
    probe_kafka_requests,
    work_beside_exhausted_team,
)
from tests.accounting.operations.tiers import (
    flush_to_cloud,
    interrupt_merge,
    merge,
    move_to_cloud,
    move_to_disk,
)
from tests.accounting.operations.topics import add_partitions, delete_topic, undelete_topic
from tests.accounting.operations.transactions import (
    abort_transaction,
    commit_kafka_transaction,
    commit_transaction,
    commit_transactions_together,
    interrupt_transaction,
    reject_transaction,
)
