"""Back up a 0.2.0 node without peers, which sends the raw pages of its three LMDB databases.

Later nodes export their slots instead, which a 0.2.0 ``sprawlctl`` also understands.
"""

from contextlib import suppress
from typing import Final

from sprawl.backup.client import BackupClient
from sprawl.backup.progress import Progress
from sprawl.backup.protocol import Database, Started
from sprawl.errors import SprawlError
from sprawl.log.checkpoint.records import subscriptions_state
from sprawl.log.recovery.replica_status import (
    INSTALL_STATE,
    LOG_ID_STATE,
    LOST_LOG_STATE,
    SHARED_REPLICA,
    UNVERIFIED_STATE,
)
from sprawl.log.store.boot_records import BOOT_STATE
from sprawl.log.store.log_store import REPLICA_STATE, LogStore

# State records that describe the node itself and are not copied.
_OWN_STATES: Final = frozenset(
    {BOOT_STATE, REPLICA_STATE, LOST_LOG_STATE, UNVERIFIED_STATE, INSTALL_STATE, LOG_ID_STATE}
)


def copy_raw_log(
    client: BackupClient, started: Started, store: LogStore, progress: Progress
) -> int:
    """Fill the empty ``store`` and return the end of its log. Raises Unavailable to start over."""

    def copy(database: Database) -> None:
        for page in client.entries(database):
            kept = [one for one in page if database != "state" or one[0] not in _OWN_STATES]
            store.environment.grow_map_if_needed()
            store.put_raw(database, kept)
            progress.advance(sum(len(value) for _, value in page))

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
    if cut_lsn := store.start_lsn():
        for _ in store.drop_window(0, cut_lsn):
            pass
    checkpoint = subscriptions_state(started.subscriptions_lsn)
    store.state.put(time_state | checkpoint | {REPLICA_STATE: SHARED_REPLICA})
    return end_lsn
