"""Assign a prefix whose objects have all expired to the log that used it.

A node does not do this itself, because a wrong or restored bucket can be just as empty.
"""

from typing import Final

import msgspec

from sprawl.cloud.store.bucket_reader import History
from sprawl.cloud.store.compatibility import UNMARKED_LEVEL
from sprawl.cloud.store.layout import DATA_PREFIX, HISTORY_KEY, OWNER_PREFIX, cluster_prefix
from sprawl.cloud.store.objects import Deadline, Store
from sprawl.errors import StoreRefused
from sprawl.limits import BUCKET_CALL_TIMEOUT_S
from sprawl.log.catalogue.bucket_identity import read_bucket_identity
from sprawl.node.data.directory import inspect_directory
from sprawl.node.data.identity import read_identity
from sprawl.system.clock import Clock

# Any of these objects lets a node decide whose prefix it is.
_EVIDENCE_PREFIXES: Final = (HISTORY_KEY, OWNER_PREFIX, DATA_PREFIX)


def accept_empty_bucket(store: Store, path: str, bind_port: int, clock: Clock) -> str:
    """Write the history marker of a stopped node's log, and return its prefix.

    Raises StartError if the directory is unusable, and a store error if the bucket is missing or the
    prefix is in use.
    """
    with inspect_directory(path, bind_port) as (directory, cluster_id):
        identity = read_identity(directory) if cluster_id else None
        log = None if identity is None else read_bucket_identity(directory)
    if identity is None or log is None or not log.history or log.is_waiting:
        raise StoreRefused(
            f"{directory} has no log that has used a bucket; pass a node's data directory as --path"
        )
    cluster_id = log.cluster_id or cluster_id
    prefix, deadline = cluster_prefix(cluster_id), Deadline(clock, BUCKET_CALL_TIMEOUT_S)
    store.prepare(deadline, may_create=False)
    for name in _EVIDENCE_PREFIXES:
        if found := store.page(prefix + name, deadline, limit=1):
            raise StoreRefused(
                f"the prefix is not empty: it has {found[0].key}; start the node, which checks "
                "whether the objects are its own"
            )
    level = max(identity.feature_level, UNMARKED_LEVEL)
    marker = History(1, cluster_id, log.takeover_from or log.history, level)
    store.put(prefix + HISTORY_KEY, msgspec.json.encode(marker), deadline, create_only=True)
    return prefix
