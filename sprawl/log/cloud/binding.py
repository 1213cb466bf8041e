"""How a replica that began without a cloud tier comes to the bucket of all: performs what ``sights.py`` decides.

In: the bucket, the other members. Out: a history there, the states ``pledge``, ``cluster`` and ``history``, what this
node sees. Invariants: a pledge is durable before it is told, and never becomes another one; nothing is put but a
history where nothing is; only who has put it is the first to ask for pledges. Source: docs/design/cloud.md, Turning it on.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from sprawl.errors import ObjectNotFound, SprawlError, Unavailable
from sprawl.log.catalogue import (
    BINDING_STATE,
    CLUSTER_STATE,
    HISTORY_STATE,
    TAKEOVER_STATE,
    Catalogue,
    new_history,
)
from sprawl.log.cloud.binding_plan import Begin, Bind, Mark, Sight, Step, Wait, next_step
from sprawl.log.cloud.history import CLAIM, claim_parts, history_of, lost, put_history
from sprawl.log.cloud.interfaces import Disk, Others
from sprawl.log.cloud.layout import HISTORY_KEY, cluster_prefix
from sprawl.log.cloud.remote import RemoteStore


class Pledge:
    """Of one node with a cloud tier, whether it waits or not: each tells what it sees.

    ``others`` raises Unavailable while the node has no cluster.
    """

    def __init__(
        self,
        remote: RemoteStore,
        catalogue: Catalogue,
        disk: Disk,
        others: Callable[[], Others | None],
    ) -> None:
        self._remote: Final = remote
        self._catalogue: Final = catalogue
        self._disk: Final = disk
        self._others: Final = others
        self._place: Final = f"bucket {remote.place.bucket} at {remote.place.shown}"
        self._giving: Final = asyncio.Lock()
        self.claim = catalogue.pledge()
        """To which the log is pledged; empty: it is not yet, or had a cloud tier before others held it."""
        self.is_waiting = disk.is_replica and not catalogue.cluster_id()
        """Whether others hold the log, and it has not begun to use a bucket."""

    async def require_agreed(self) -> None:
        """Does the steps that can be done now; returns when this node is pledged, and may begin.

        Raises Unavailable with whom it waits for, and what the store raises.
        """
        step = await self._step()
        if isinstance(step, Mark):
            await self._mark()
            step = await self._step()
        if isinstance(step, Bind):
            if step.is_first:
                await self._require_own(step.claim)
            step = await self._step(step.claim)
        if not isinstance(step, Begin):
            why = step.why if isinstance(step, Wait) else "it waits for the other nodes"
            raise Unavailable(why, retry_after_s=1)
        # Where another one has begun, a copy of the log may have taken the pledge.
        await self.give(step.claim)

    async def give(self, claim: str) -> None:
        """Pledges a log that waits to a claim which its bucket has; durable on return. An earlier pledge stays."""
        async with self._giving:
            if self.is_waiting and not self.claim:
                await self._disk.put_states({BINDING_STATE: bytes.fromhex(claim)})
                self.claim = claim

    async def begin(self) -> None:
        """Has the log say what one says that always had the cloud tier to which it is pledged."""
        cluster_id, history = map(bytes.fromhex, claim_parts(self.claim))
        states = {CLUSTER_STATE: cluster_id, HISTORY_STATE: history}
        # A restored log that had no cloud tier at its first start has no other bucket to take over.
        await self._disk.put_states(states, [TAKEOVER_STATE])
        self.is_waiting = False

    async def sight(self, cluster_id: str, claim: str = "") -> Sight:
        """What this node sees below the id of its cluster; where that is ``claim``, it is pledged to it first."""
        try:
            pledged, has_begun = await asyncio.to_thread(self._bond)
            cluster_id = claim_parts(pledged)[0] or cluster_id
            found = await self._found(cluster_id)
            if found and found == claim and not pledged:
                await self.give(claim)
                pledged = self.claim
        except SprawlError as error:
            return Sight(f"its object store cannot be used: {error.detail}")
        if not found and self._catalogue.segments_count:
            return Sight(lost(self._remote.place, cluster_prefix(cluster_id)).detail)
        if not self._disk.is_replica and found == claim:
            # It notes nothing: who asks it to hold the log names the claim again.
            pledged = claim
        return Sight("", self._place, found, pledged, has_begun)

    def _bond(self) -> tuple[str, bool]:
        """The claim of a log that others hold, too, and whether it has begun with it; blocks."""
        if not self._disk.is_replica:
            return "", False
        if cluster_id := self._catalogue.cluster_id():
            return cluster_id + self._catalogue.history(), True
        return self.claim, False

    async def _step(self, claim: str = "") -> Step:
        """Asks all members, and has those pledge themselves that see ``claim``."""
        others = self._members()
        own, told = await asyncio.gather(self.sight(others.cluster_id, claim), others.sights(claim))
        sights = {node_id: Sight(*one) for node_id, one in told.items()}
        return next_step(own, sights, is_home=not others.is_elsewhere(0))

    def _members(self) -> Others:
        others = self._others()
        if others is None:
            raise Unavailable("this node is in no cluster yet", retry_after_s=1)
        return others

    async def _found(self, cluster_id: str) -> str:
        """The claim that the bucket has below a cluster id; empty: none. Raises Unavailable for one that is none."""
        prefix = cluster_prefix(cluster_id)
        try:
            history = await history_of(self._remote, prefix)
        except ObjectNotFound:
            return ""
        if not CLAIM.fullmatch(cluster_id + history):
            detail = f"{prefix}{HISTORY_KEY} in {self._place} cannot be read: use another bucket"
            raise Unavailable(detail, retry_after_s=1)
        return cluster_id + history

    async def _mark(self) -> None:
        """Puts a new history, which the log notes first. Raises Unavailable where objects lie: the home would remove them."""
        cluster_id = self._members().cluster_id
        prefix = cluster_prefix(cluster_id)
        await self._remote.prepare()
        if await self._remote.page(prefix, limit=1):
            raise Unavailable(
                f"{self._place} holds objects of another log under {prefix}: use another bucket",
                retry_after_s=1,
            )
        # Never the one that the log had, which another bucket may have got before.
        history = new_history()
        await self._disk.put_states({HISTORY_STATE: history})
        await put_history(self._remote, cluster_id, history.hex())

    async def _require_own(self, claim: str) -> None:
        """Raises Unavailable unless this log has put the history of a claim: two clusters may have one id."""
        cluster_id, history = claim_parts(claim)
        if history != await asyncio.to_thread(self._catalogue.history):
            raise Unavailable(
                f"it waits for the node that put {cluster_prefix(cluster_id)}{HISTORY_KEY} into {self._place}; "
                "if that is none of this cluster, use another bucket, or remove the object where no other cluster runs",
                retry_after_s=1,
            )
