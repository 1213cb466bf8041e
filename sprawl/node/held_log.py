"""The log of a node with a disk tier, as other nodes that hold it need it.

In: engine, disk tier, cloud tier, who has which subscriptions. Out: ``HeldLog``. Invariant: what is recorded of the cloud is
recorded by the home, which leads slot 0. Source: docs/design/leaders.md, docs/design/replication.md.
"""

import re
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from sprawl._native import Engine, Replicas
from sprawl.delivery.ownership import Ownership
from sprawl.edge.interfaces import Listener
from sprawl.errors import InvalidRequest
from sprawl.limits import SLOTS_COUNT
from sprawl.log.pruning.remote_fetch import Envelopes
from sprawl.log.tier import DiskTier
from sprawl.model import Absence, Slots

if TYPE_CHECKING:
    # Loaded with the cluster, which a node alone does without.
    from sprawl.cluster.history_placement import HistoryPlacement
    from sprawl.log.cloud.tier import CloudTier

# Cluster id and history, each of 32 hex digits.
_CLAIM: Final = re.compile(rb"[0-9a-f]{64}")
# The same of a log that is volatile; older versions take it for a bucket, and stay away.
_VOLATILE: Final = b"volatile"


def replay(engine: Engine, data: bytes, now_ns: int, was_clean: bool = False) -> None:
    """Gives a log that starts what no window has: it may have to be cut.

    Unless the last start ended in order, the log may have had more in memory.
    """
    replicas = Replicas(engine)
    replicas.rest([(slot, 0) for slot in range(SLOTS_COUNT)], now_ns)
    replicas.replay(data, was_clean)


class HeldLog:
    """Made with the node; ``use`` names the listener before anybody asks for copies."""

    def __init__(
        self,
        engine: Engine,
        disk: DiskTier,
        succession: Ownership,
        *,
        cloud: "CloudTier | None",
        start_again: Callable[[str], None],
        is_volatile: bool = False,
    ) -> None:
        self.replicas: Final = Replicas(engine)
        self._engine = engine
        self._disk = disk
        self.succession: Final = succession
        self._cloud = cloud
        self.is_volatile: Final = is_volatile
        if disk.replica.is_replica:
            succession.suspend_retention()
        # What was found to be in the bucket of this node.
        self._seen = ""
        self.start_again: Final = start_again
        self.lent: Final = disk.snapshots
        self.new_copy: Final = disk.new_copy
        self.read_stream: Final = disk.lookups.read_stream
        self.lend: Final = disk.remote_fetcher.lend
        self.note_shared: Final = disk.replica.set_shared
        self.note_recalled: Final = disk.replica.mark_recovered
        self._listener: Listener | None = None

    def use(self, listener: Listener) -> None:
        """The port whose clients wait for answers."""
        self._listener = listener
        self.succession.attach(listener, lambda: listener.heard([]))

    @property
    def is_replica(self) -> bool:
        """Whether other nodes hold slots of it."""
        return self._disk.replica.is_replica

    @property
    def is_lost(self) -> bool:
        """Whether it was damaged, and is empty until it is a copy of another one."""
        return self._disk.replica.is_lost

    @property
    def has_forgotten(self) -> bool:
        """Whether it lacks what others counted on, since it was volatile."""
        return self._disk.replica.has_forgotten

    @property
    def is_doubted(self) -> bool:
        """Whether it may lack what others counted on."""
        return self._disk.replica.is_doubted

    @property
    def is_shared(self) -> bool:
        """Whether it is noted that others have all that was answered."""
        return self._disk.replica.is_shared

    @property
    def is_damaged(self) -> bool:
        """Whether a part of it cannot be read any more, as far as anybody has found out."""
        return self._disk.corruption.own_count > 0

    @property
    def shed_slots(self) -> Slots:
        """Those of which it may lack something."""
        return self._disk.pruned.slots

    def kept_ends(self) -> dict[int, int]:
        """By slot the sequence below which all is committed and synced here."""
        stands = self.replicas.stands()
        return {slot: min(synced, committed) for slot, *_, synced, committed in stands}

    async def lend_stream(self, slot: int, first: int, end: int) -> Envelopes | Absence:
        """What it has of a slot from a sequence on; the follower that they are for is asked, too."""
        is_behind = any(synced <= first for *_, synced, _ in self.replicas.stands([slot]))
        return await self._disk.lookups.serve_stream(slot, first, end, is_behind=is_behind)

    async def shed(self, shares: "HistoryPlacement") -> None:
        """Has it keep its share, and read the rest of others, until it is cancelled."""
        self._disk.remote_fetcher.lenders = self._disk.pruner.holders = shares
        self._disk.backups.catch_up = shares.catch_up
        await self._disk.pruner.run()

    @property
    def head_lsn(self) -> int:
        """The position behind all that was appended, in bytes."""
        return self._engine.head_lsn()

    @property
    def is_stuck(self) -> bool:
        """Whether its disk takes nothing."""
        return self._disk.is_stuck

    @property
    def relievers(self) -> frozenset[str]:
        """Who had better lead, since they can move it to the cloud and this node cannot."""
        return frozenset() if self._cloud is None else self._cloud.outage.preferred_leaders

    async def let_go(self) -> None:
        """Lets memory go of everything that it has now."""
        await self._disk.let_go()

    @property
    def is_empty(self) -> bool:
        """Whether nothing was ever in it."""
        return self.head_lsn == 0

    async def is_whole(self) -> bool:
        """Whether its envelopes alone tell all of it; what lies in the cloud they do not."""
        return (
            self._cloud is None or not self._cloud.admission.claim
        ) and await self._disk.is_replayable()

    @property
    def claim(self) -> bytes:
        """What of the cloud others have to see that hold it, too; empty without a cloud tier."""
        if self.is_volatile:
            return _VOLATILE
        return b"" if self._cloud is None else self._cloud.admission.claim.encode()

    async def refusal(self) -> str:
        """Why others cannot hold it; empty when they can."""
        return "" if self._cloud is None else await self._cloud.admission.prepare_source()

    async def objection(self, claim: bytes) -> str:
        """Why this node cannot hold the log of another one, whose claim this is; empty when it can."""
        if self.is_volatile != (claim == _VOLATILE):
            here, there = ("off", "on") if self.is_volatile else ("on", "off")
            return f"its disk tier is {here}, and that of the cluster is {there}"
        if self.is_volatile:
            return ""
        if self._cloud is None:
            return "its cloud tier is off, and that of the cluster is on" if claim else ""
        if not claim:
            why = "its cloud tier is on, and that of the cluster is off"
            return "" if self._cloud.binding.is_waiting else why
        if not _CLAIM.fullmatch(claim):
            raise InvalidRequest(f"{len(claim)} bytes are no claim on a bucket")
        asked = claim.decode()
        if asked != self._seen:
            if why := await self._cloud.admission.check_claim(asked):
                return why
            self._seen = asked
        return ""

    async def inherit(self) -> None:
        """Goes on without the nodes that held it, too: should they come back, they do not touch its bucket."""
        if self._cloud is not None:
            await self._cloud.session.begin_takeover()
        else:
            await self._disk.replica.forget_history()

    async def become_replica(self, changed: Callable[[], None]) -> None:
        """Notes for good that other nodes hold it, and tells of all progress from now on."""
        if self._cloud is None or self._disk.replica.is_replica:
            await self._disk.replica.become_replica()
        else:
            # A move of a node alone has no name by which another leader, or the next start, could end it.
            async with self._cloud.recorder.commit_lock:
                await self._disk.replica.become_replica()
        self._disk.watch_progress(changed)

    def heard(self, woken: list[int]) -> None:
        """There may be more to read, to commit and to answer."""
        assert self._listener is not None, "the edge is there before the cluster"
        self.succession.apply_commits()
        self._listener.heard(woken)
        # Memory may have no room for what comes next until then.
        self._disk.sealer.seal_if_full()

    def turn_away(self) -> None:
        """Whoever waits for an answer is told that its outcome is unknown."""
        assert self._listener is not None, "the edge is there before the cluster"
        self._listener.turn_away()

    def take_over(self) -> None:
        """This node is the home: it has moved to the cloud what is to be moved."""
        if self._cloud is not None:
            # No epoch ever falls, and that of slot 0 is above the one at which any home before led it.
            self._cloud.lead(sum(epoch for _, epoch, *_ in self.replicas.stands()))

    def give_up(self) -> None:
        """Another node is."""
        if self._cloud is not None:
            self._cloud.follow()
