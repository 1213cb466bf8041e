"""Back up a 0.2.0 node without peers, which sends the raw values of its three LMDB databases.

The result has backup format 1, so both versions restore it. Later nodes export their slots instead.
"""

import os
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from sprawl.backup.archive import LMDB_FILE, LMDB_FORMAT, digest_of, read_file
from sprawl.backup.client import BackupClient
from sprawl.backup.create import CopiedLog, list_segments
from sprawl.backup.protocol import Database, Started
from sprawl.clock import Clock
from sprawl.cloud.tools.progress import Progress
from sprawl.errors import SprawlError
from sprawl.log.catalogue.conversion import convert_manifest_states
from sprawl.log.catalogue.segments import Catalogue
from sprawl.log.checkpoint.records import subscriptions_state
from sprawl.log.recovery.replica_status import (
    INSTALL_STATE,
    LOG_ID_STATE,
    LOST_LOG_STATE,
    SHARED_REPLICA,
    UNVERIFIED_STATE,
)
from sprawl.log.recovery.restore import apply_logged_manifests
from sprawl.log.recovery.scan import find_corruption, scan_log
from sprawl.log.store.boot_records import BOOT_STATE, BootHistory, boot_state
from sprawl.log.store.environment import FOLDER_NAME, Environment
from sprawl.log.store.log_store import REPLICA_STATE, LogStore
from sprawl.log.store.state_store import StateStore
from sprawl.upgrade.lmdb_log.importer import import_log

# State records that describe the node itself and are not copied.
_OWN_STATES: Final = frozenset(
    {BOOT_STATE, REPLICA_STATE, LOST_LOG_STATE, UNVERIFIED_STATE, INSTALL_STATE, LOG_ID_STATE}
)
# The boot number recorded in the copy. A restore replaces it.
_BOOT_NUMBER: Final = 1


def copy_raw_log(
    client: BackupClient,
    started: Started,
    folder: Path,
    *,
    progress: Progress,
    clock: Clock,
    report_corruption: Callable[[str], None],
) -> CopiedLog:
    """Write ``log/data.mdb`` below ``folder``, and check it. Raises Unavailable to start over."""
    environment = Environment(
        folder / FOLDER_NAME, disk_bytes_max=0, is_new=True, clock=clock, is_volatile=False
    )
    with closing(environment):
        _download(client, started, environment, progress)
    progress.start("Checking the log")
    with TemporaryDirectory(dir=folder) as name:
        _import_copy(folder / LMDB_FILE, scratch := Path(name), clock)
        with LogStore(scratch, disk_bytes_max=0, is_new=False, clock=clock) as store:
            log = scan_log(store, BootHistory(_BOOT_NUMBER + 1, _BOOT_NUMBER, was_clean=True))
            catalogue = Catalogue(store)
            if started.has_cloud:
                convert_manifest_states(store, catalogue)
                apply_logged_manifests(store, log, catalogue)
            for found in find_corruption(store.payloads, store.start_lsn(), log.end_lsn):
                report_corruption(f"log positions {found.lsn} to {found.end_lsn} are corrupt")
            segments = list_segments(one.manifest for one in catalogue.segments())
            open_build = catalogue.open_build()
    files = {LMDB_FILE: digest_of(read_file(folder / LMDB_FILE, progress))}
    return CopiedLog(LMDB_FORMAT, files, log.end_lsn, segments, open_build)


def _download(
    client: BackupClient, started: Started, environment: Environment, progress: Progress
) -> None:
    def copy(database: Database) -> None:
        for page in client.entries(database):
            size_bytes = sum(len(value) for _, value in page)
            environment.grow_map_if_needed()
            with environment.writing("copying a log", size_bytes) as txn:
                for key, value in page:
                    if database != "state" or key not in _OWN_STATES:
                        txn.put(key, value, db=environment.databases[database])
            progress.advance(size_bytes)

    try:
        copy("state")
        end_lsn: int = client.call(int, "seal")
        copy("index")
        copy("log")
        # This pass has the checkpoints of the windows that the node deleted in the meantime.
        copy("state")
        time_state: dict[bytes, bytes] = client.call(dict[bytes, bytes], "end")
    except BaseException:
        with suppress(SprawlError):
            client.abort()
        raise
    StateStore(environment).put(
        time_state
        | subscriptions_state(started.subscriptions_lsn)
        | boot_state(_BOOT_NUMBER, end_lsn)
        | {REPLICA_STATE: SHARED_REPLICA}
    )


def _import_copy(file: Path, directory: Path, clock: Clock) -> None:
    """Import ``file`` as the log of ``directory``. A log never changes a file with other links."""
    (directory / FOLDER_NAME).mkdir()
    try:
        os.link(file, directory / LMDB_FILE)
    except OSError:
        shutil.copyfile(file, directory / LMDB_FILE)
    import_log(directory / FOLDER_NAME, clock)
