"""Ensure that a new replica and its cluster use the same bucket."""

import asyncio
from typing import Final

from sprawl.cloud.commit.recorder import Recorder
from sprawl.cloud.connection.binding import BucketBinding
from sprawl.cloud.connection.session import BucketSession
from sprawl.cloud.fencing.history import split_identity
from sprawl.cloud.plan import planner as plan
from sprawl.cloud.plan.interfaces import LocalLog
from sprawl.cloud.plan.scheduler import Scheduler
from sprawl.cloud.plan.window_queries import WindowQueries
from sprawl.cloud.store.location import StoreLocation
from sprawl.errors import SprawlError
from sprawl.log.catalogue.bucket_identity import CLUSTER_STATE
from sprawl.log.index.windows import IndexCorrupted


class ReplicaAdmission:
    """The cloud tier's checks before a snapshot transfer, on the sending and the receiving node."""

    def __init__(
        self,
        log: LocalLog,
        *,
        place: StoreLocation,
        session: BucketSession,
        binding: BucketBinding,
        recorder: Recorder,
        scheduler: Scheduler,
        window_queries: WindowQueries,
    ) -> None:
        self._bucket_location: Final = place
        self._session: Final = session
        self._binding: Final = binding
        self._recorder: Final = recorder
        self._scheduler: Final = scheduler
        self._catalogue: Final = log.catalogue
        self._window_queries: Final = window_queries
        self._disk: Final = log.disk

    @property
    def identity(self) -> str:
        """The cluster id and history id that every replica must find in its bucket.

        Empty while replicas are not yet required to have a cloud tier.
        """
        if self._binding.is_waiting:
            return self._binding.identity
        return self._session.cluster_id + self._session.history

    async def prepare_source(self) -> str:
        """Store the cluster id in the log before a snapshot transfer to a new replica.

        Return why the transfer must wait, or "" if it may start. Once the id is stored, this sends
        no request to the store, so an outage cannot delay replication.
        """
        if self._binding.is_waiting:
            # Peers may activate the binding at any moment, unaware of a node that joins now.
            return "its cloud tier is about to begin" if self._binding.identity else ""
        if await asyncio.to_thread(self._catalogue.cluster_id):
            return ""
        # New replicas look for this log's history id in the bucket.
        if reason := await self._session.acquire_prefix():
            return f"its object store cannot be used: {reason}"
        if self._session.is_takeover_pending:
            return "it has not taken over its bucket yet"
        if reason := await self._resume_partial_commit():
            return reason
        # Append a record: a copy of an empty log is indistinguishable from no copy.
        await self._recorder.set_open_build("", self._recorder.epoch)
        await self._disk.put_states({CLUSTER_STATE: bytes.fromhex(self._session.cluster_id)})
        return ""

    async def check_identity(self, identity: str) -> str:
        """Return why this node's bucket is not the one that a peer uses, or "" if it is.

        ``identity`` is the peer's bucket identity: its cluster id followed by its history id, in hex.
        On a match, a replica that has not committed to a bucket yet commits to this one.
        """
        cluster_id, history = split_identity(identity)
        try:
            found = await self._session.read_history(cluster_id)
        except SprawlError as error:
            return f"its object store cannot be used: {error.detail}"
        if found == history:
            await self._binding.bind(identity)
            return ""
        return (
            f"its bucket {self._bucket_location.bucket} at {self._bucket_location.url} is not the cluster's bucket; "
            "set the same SPRAWL_S3_ENDPOINT and SPRAWL_S3_BUCKET on all nodes"
        )

    async def _resume_partial_commit(self) -> str:
        """Reschedule an upload that was interrupted mid-commit. Return why peers must wait, or "".

        A replicated log would upload the remaining slots under a new name and duplicate them.
        """
        try:
            window = await asyncio.to_thread(self._window_queries.first_partly_uploaded)
        except IndexCorrupted as error:
            await self._disk.verify_index(error.window)
            return f"index of window {error.window.first_lsn} was corrupt and has been rebuilt"
        if window is None:
            return ""
        self._scheduler.notify(plan.Requested(window.end_lsn))
        return "a cloud upload has not finished"
