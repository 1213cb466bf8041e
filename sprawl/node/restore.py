"""Create a data directory from a bucket, without a running node.

A non-empty target is rejected, and a failed restore is cleaned up. ``node.json`` requires the log
before the complete log is renamed into place, so a node will not start from a killed restore.
"""

import os
import shutil
from pathlib import Path
from typing import Final

from sprawl.clock import Clock
from sprawl.cloud.store.bucket_reader import Bucket
from sprawl.cloud.tools.restore import Fault, Restored, restore_states
from sprawl.cluster.first_epoch import FIRST_EPOCH_NAME, write_first_epoch
from sprawl.log.store.filesystem import sync_folder
from sprawl.log.store.log_store import FOLDER_NAME, LogStore
from sprawl.model import node_id_of
from sprawl.node.directory import LOCK_NAME, NODE_NAME, Directory, new_directory

STAGING_NAME: Final = "restoring"


def restore_directory(
    bucket: Bucket,
    path: str,
    *,
    bind_port: int,
    node_id: str,
    version: str,
    clock: Clock,
    fault: Fault,
) -> Restored:
    """Create a data directory at ``path`` from a bucket's contents, and return a summary.

    An empty ``node_id`` generates a new id. ``fault(key, reason)`` is called for each unusable
    object and may raise to abort. Raises StartError if the path is unusable; errors from reading
    the bucket propagate.
    """
    is_made = not Path(path).exists()
    directory = new_directory(
        path,
        bind_port,
        node_id,
        version,
        lambda: node_id_of(os.urandom(16)),
        cluster_id=bucket.cluster_id,
    )
    with directory:
        try:
            # From here on, startup fails until the complete log is in place.
            directory.record_start(with_log=True)
            found = _restore_log(bucket, directory, clock, fault)
        except BaseException:
            remove_partial_restore(directory.path, is_made=is_made)
            raise
        directory.record_clean_stop()
    return found


def _restore_log(bucket: Bucket, directory: Directory, clock: Clock, fault: Fault) -> Restored:
    staging = directory.path / STAGING_NAME
    staging.mkdir()
    with LogStore(staging, disk_bytes_max=0, is_new=True, clock=clock) as store:
        found = restore_states(bucket, store, directory.identity.boot_counter, fault)
    write_first_epoch(directory.path, clock.now_ns())
    (staging / FOLDER_NAME).rename(directory.path / FOLDER_NAME)
    staging.rmdir()
    sync_folder(directory.path)
    return found


def remove_partial_restore(path: Path, *, is_made: bool) -> None:
    """Remove the files of a failed restore, and the directory if the restore created it."""
    shutil.rmtree(path / STAGING_NAME, ignore_errors=True)
    for name in (FIRST_EPOCH_NAME, NODE_NAME, LOCK_NAME):
        (path / name).unlink(missing_ok=True)
    if is_made:
        path.rmdir()
