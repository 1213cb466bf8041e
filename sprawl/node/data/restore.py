"""Create a data directory from a bucket or a backup, without a running node.

A non-empty target is rejected, and a failed restore is cleaned up. ``node.json`` requires the log
before the complete log is renamed into place, so a node will not start from a killed restore.
"""

import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from sprawl.backup.producer_fencing import fence_producers
from sprawl.backup.users import restored_users_warning
from sprawl.backup.webhooks import active_webhooks, pause_webhooks
from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.tools.listing import (
    Fault,
)
from sprawl.cloud.tools.progress import NO_PROGRESS, Progress
from sprawl.cloud.tools.restore import RestoreSummary, read_metadata, restore_states
from sprawl.cloud.tools.restore_transactions import PartialTransactionPolicy
from sprawl.cluster.broker_ids import derived_broker_ids
from sprawl.cluster.first_epoch import FIRST_EPOCH_NAME, write_first_epoch
from sprawl.cluster.rehearsal import OBJECTS_NAME, REHEARSAL_NAME
from sprawl.common.model import node_id_of
from sprawl.log.store.environment import FOLDER_NAME
from sprawl.log.store.filesystem import sync_folder
from sprawl.log.store.log_store import LogStore
from sprawl.node.data.directory import new_directory
from sprawl.node.data.identity import NODE_NAME, Identity
from sprawl.node.data.restored import RESTORED_USERS_NAME
from sprawl.node.data.selection import LOCK_NAME
from sprawl.node.data.unsettled_offsets import find_unsettled_offsets
from sprawl.system.clock import Clock

_STAGING_NAME: Final = "restoring"


class RestoreMode(NamedTuple):
    """The mode of the restored node. A rehearsal has no effect outside its data directory."""

    is_rehearsal: bool = False
    pauses_webhooks: bool = False


def restore_directory(
    bucket: Bucket,
    path: str,
    *,
    bind_port: int,
    node_id: str,
    version: str,
    clock: Clock,
    fault: Fault,
    mode: RestoreMode = RestoreMode(),  # noqa: B008 - it is immutable
    partial_transactions: PartialTransactionPolicy = "stop",
    progress: Progress = NO_PROGRESS,
    warn: Callable[[str], None] = lambda _: None,
) -> RestoreSummary:
    """Create a data directory at ``path`` from a bucket's contents, and return a summary.

    An empty ``node_id`` generates a new id. ``fault(key, reason)`` is called for each unusable
    object and may raise to abort. Raises StartError if the path is unusable; errors from reading
    the bucket propagate.
    """
    # ``restore_states`` reports a corrupt object.
    metadata = read_metadata(bucket, lambda *_: None)
    broker_ids = metadata.broker_ids or derived_broker_ids(node_id)
    with (
        restoring(
            path,
            bind_port,
            node_id,
            bucket.cluster_id,
            version,
            clock,
            broker_ids=broker_ids,
            feature_level=bucket.feature_level,
            created_level=metadata.created_level,
            mode=mode,
            warn=warn,
        ) as (
            staging,
            identity,
        ),
        LogStore(staging, disk_bytes_max=0, is_new=True, clock=clock) as store,
    ):
        summary = restore_states(
            bucket,
            store,
            identity.boot_counter,
            fault,
            now_ns=clock.now_ns(),
            find_unsettled=find_unsettled_offsets,
            warn=warn,
            takes_over=not mode.is_rehearsal,
            partial_transactions=partial_transactions,
            progress=progress,
        )
        fence_producers(store)
        return summary


@contextmanager
def restoring(
    path: str,
    bind_port: int,
    node_id: str,
    cluster_id: str,
    version: str,
    clock: Clock,
    *,
    broker_ids: Mapping[str, int],
    feature_level: int,
    created_level: int,
    mode: RestoreMode,
    warn: Callable[[str], None],
) -> Iterator[tuple[Path, Identity]]:
    """Create a data directory, and yield a folder in which to write its log, and its identity.

    An empty ``node_id`` generates a new id. ``broker_ids`` and the two levels are those of the
    original cluster. Raises StartError if ``path`` is not empty.
    """
    is_made = not Path(path).exists()
    directory = new_directory(
        path,
        bind_port,
        node_id,
        version,
        lambda: node_id_of(os.urandom(16)),
        cluster_id=cluster_id,
        feature_level=feature_level,
        created_level=created_level,
    )
    with directory:
        staging = directory.path / _STAGING_NAME
        try:
            # From here on, startup fails until the complete log is in place.
            directory.record_start(last_log_boot=True)
            directory.record_broker_ids(broker_ids)
            staging.mkdir()
            yield staging, directory.identity
            _restrict_restored_log(staging, mode, clock, warn)
            write_first_epoch(directory.path, clock.now_ns())
        except BaseException:
            _remove_partial_restore(directory.path, is_made=is_made)
            raise
        (staging / FOLDER_NAME).rename(directory.path / FOLDER_NAME)
        staging.rmdir()
        sync_folder(directory.path)
        directory.record_clean_stop()


def _restrict_restored_log(
    staging: Path, mode: RestoreMode, clock: Clock, warn: Callable[[str], None]
) -> None:
    """Pause the webhooks or warn about them, and write the directory's marker files."""
    with LogStore(staging, disk_bytes_max=0, is_new=False, clock=clock) as store:
        if mode.is_rehearsal or mode.pauses_webhooks:
            pause_webhooks(store)
        elif count := len(active_webhooks(store)):
            warn(
                f"the restored node will call the endpoints of {count} webhooks, and repeat the "
                "deliveries since the recovery point; to prevent that, restore again with "
                "--rehearse or --pause-webhooks"
            )
        if warning := restored_users_warning(store):
            warn(warning)
            (staging.parent / RESTORED_USERS_NAME).touch()
    if mode.is_rehearsal:
        (staging.parent / REHEARSAL_NAME).touch()
    sync_folder(staging.parent)


def _remove_partial_restore(path: Path, *, is_made: bool) -> None:
    """Remove the files of a failed restore, and the directory if the restore created it."""
    shutil.rmtree(path / _STAGING_NAME, ignore_errors=True)
    shutil.rmtree(path / OBJECTS_NAME, ignore_errors=True)
    for name in (REHEARSAL_NAME, RESTORED_USERS_NAME, FIRST_EPOCH_NAME, NODE_NAME, LOCK_NAME):
        (path / name).unlink(missing_ok=True)
    if is_made:
        path.rmdir()
