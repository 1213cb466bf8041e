"""Runs a simulated node's real subscription code on the virtual clock.

This module replaces only the listener, the HTTP endpoints and disk reads. It contains no
subscription logic.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from sprawl._native import LoadedRecords, Page, RecordRead, SlotTable, Subscription
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.follower_commits import FollowerCommits
from sprawl.clock import SECOND_NS
from sprawl.cluster.links import Links
from sprawl.cluster.reads.partitions import Partitions
from sprawl.cluster.reads.service import ReadService
from sprawl.cluster.slot_index import SlotIndex
from sprawl.cluster.subscription_rpc import SubscriptionRpc
from sprawl.delivery import ownership, record_feed
from sprawl.delivery.groups.offsets import Groups
from sprawl.delivery.ownership import Ownership
from sprawl.delivery.state import ack_keys
from sprawl.delivery.state.records import Records, slot_of_subscription
from sprawl.delivery.state.standalone import load_standalone
from sprawl.delivery.subscriptions import manager
from sprawl.delivery.subscriptions.consumer import not_leader_error
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.errors import NotFound, Timeout, Unavailable
from sprawl.native_types import ReadRequest
from sprawl.upgrade.subscription_records import UnprefixedRecords
from tests.sim import slots
from tests.sim.calls import Calls
from tests.sim.loop import Loop
from tests.sim.watched import watched_subscriptions
from tests.support.fakes.gossip_network import MS

if TYPE_CHECKING:
    from tests.sim.host import Host

_T = TypeVar("_T")
# Keep pages small, so that a subscription has to read several.
_BATCHES_MAX: Final = 8


def draw_from(rng: Random) -> None:
    """Make all randomness in the subscription code come from ``rng``."""
    secrets = SimpleNamespace(randbits=rng.getrandbits, token_bytes=rng.randbytes)
    manager.secrets = ack_keys.secrets = secrets  # type: ignore[attr-defined,assignment]
    # In half of the runs, orphaned records expire before the run ends.
    ownership.UNKNOWN_TOPIC_GRACE_S = rng.choice((3, 60))  # type: ignore[attr-defined]
    # Yield at every opportunity, so that the run does not depend on CPU speed.
    record_feed._TIME_SLICE_S = 0


class Delivery:
    """One node's subscription components, wired as in a real node."""

    def __init__(self, host: "Host") -> None:
        self.host: Final = host
        self.loop: Final = Loop(host)
        self._watching: Final[dict[Any, Callable[[], None]]] = {}
        self._parked: Final[set[object]] = set()
        self._unsynced: list[tuple[int, Callable[[bool], None]]] = []
        # The callback of each pending request.
        self._open: Final[dict[object, Callable[[Any], None]]] = {}
        self._is_succeeding = False
        self._is_turning = False
        engine, disk, consumers = host.engine, host.disk, host.world.consumers
        assert consumers is not None, "only a run with consumers has subscriptions"
        self.ledger: Final = consumers.ledger
        records = Records(engine, has_disk=True, now_ns=host.node_ns)
        found = {} if disk.is_replica else load_standalone(disk.subscriptions(), records)
        served = range(0 if disk.is_replica else slots.COUNT)
        self.all: Final = watched_subscriptions(
            self, engine, found, records, now_ns=host.node_ns, slots=served
        )
        self.waits: Final = DiskWaits()
        self.waits.attach(self)
        self.follower_commits: Final = FollowerCommits(engine, self.waits)
        self.all.broker = self
        self.groups: Final = Groups(found, records, engine, now_ns=host.node_ns)
        self.ownership: Final = Ownership(
            engine,
            records,
            self.all,
            self.groups,
            read_sealed=self._sealed,
            migration=UnprefixedRecords(records),
            changed=lambda _: None,
        )
        self.calls: Final = Calls(host, self.loop, self._spawn)
        self._leaders: Final = SubscriptionRpc(
            host.name, cast("Links", self.calls), lambda _, work: self._spawn(work)
        )
        self._leaders.serve(self.ownership.connect(self._leaders))
        self._table: SlotTable | None = None
        if disk.is_replica:
            self.ownership.suspend_retention()
        self.all.table.attach(self)
        self.ownership.attach(self, self._turn_soon)
        # An owner that does not store a partition learns of new messages through remote reads.
        self.read_calls: Final = Calls(host, self.loop, self._spawn)
        self._send_read_requests: Callable[[], None] = lambda: None
        partitions, links = Partitions(engine, host.name), cast("Links", self.read_calls)
        self._reads: Final = self.loop.within(
            lambda: ReadService(partitions, links, self, _assume_leadership, host.node_ns())
        )

    @property
    def waits_for_commit(self) -> bool:
        """Whether any response is waiting for a commit."""
        return bool(self._unsynced)

    def holder(self, number: int) -> Subscription | None:
        """Return this node's retention hold for a subscription id, if any."""
        held = self.ownership._holds._by_subscription_id.get(number)
        return None if held is None else held.native

    def records(self) -> dict[bytes, bytes | None]:
        """Return this node's committed ``$sys.subscriptions`` records."""
        unsealed = self.host.log.unsealed_subscriptions() or ()
        return {**self.host.disk.subscriptions(), **dict(unsealed)}

    def stop(self) -> None:
        """Fail all pending requests, because the process has exited."""
        for request in list(self._open):
            self._open.pop(request)(None)

    def enable_sharding(self) -> None:
        """Make the node shard its subscriptions, after a run has delayed that."""
        self.loop.within(self.ownership._load_requested.set)

    # --- Requests. ---

    def request(
        self,
        name: str,
        work: Callable[["Delivery"], Awaitable[_T]],
        done: Callable[[_T | None], None],
    ) -> None:
        """Run ``work`` as an endpoint. ``done`` gets None on rejection or an unknown outcome."""

        async def answer() -> None:
            try:
                self._check_here(name)
                outcome = await work(self)
            except (Unavailable, Timeout, NotFound):
                outcome = None
            self._open.pop(request)(outcome)

        request = object()
        self._open[request] = done
        world = self.host.world
        world.at(self.host, world.rng.randrange(2 * MS), lambda: self._spawn(answer()))

    def _check_here(self, name: str) -> None:
        slot, table = slot_of_subscription(name), self.host.table
        if (
            table is None
            or table.leader_id(slot) != self.host.name
            or slot not in self.all.table.slots
        ):
            raise not_leader_error()

    async def wait_durable(self) -> None:
        """Wait until everything appended so far is committed."""
        await self.waits.synced(self.host.engine.mark())

    async def flush_dead_letters(self, live: LiveSubscription):
        """Do nothing, because simulated subscriptions never dead-letter."""
        return []

    def _spawn(self, work: Coroutine[Any, Any, None]) -> "asyncio.Task[None]":
        task = self.loop.create_task(work)
        task.add_done_callback(lambda _: task.result())
        return task

    # --- Stand-in for the replication driver ---

    def learn(self, index: SlotIndex) -> None:
        if index.table is not self._table:
            self._table = index.table
            if self._leaders.apply_table(index):
                self._doubt()

    def down(self, peer: str) -> None:
        self.calls.lose(peer)
        self.read_calls.lose(peer)
        if peer in self._leaders.led():
            self._doubt()

    def _doubt(self) -> None:
        if self._is_succeeding:
            self.ownership.suspend_retention()

    def routes_changed(self) -> None:
        self._reads.routes_changed()

    def lead(self, led: frozenset[int]) -> None:
        self.loop.within(lambda: self.ownership.lead(led))
        if not self._is_succeeding:
            self._is_succeeding = True
            self._spawn(self._succeed())
            self._spawn(self._reads.run(lambda: self.host.engine.slots_changes))

    async def _succeed(self) -> None:
        slots.hold_others(self.host.engine, self.host.node_ns())
        await self.ownership.run()

    def on_replicated(self, woken: list[int]) -> None:
        self.ownership.apply_commits()
        self.progress(woken)

    def tick(self) -> None:
        while self.loop.within(self.all.tick):
            pass
        if self.host.replicator.context.is_active:
            self.loop.within(self.ownership.tick)
        else:
            self._turn_soon()

    # --- Stand-in for the listener ---

    def watch(self, reader: Any, callback: Callable[[], None]) -> None:
        self._watching[reader] = callback
        for handle in reader.handles:
            self.host.engine.watch(handle, True)

    def suspend(self, reader: object) -> None:
        self._parked.add(reader)

    def resume(self, reader: object) -> None:
        self._parked.discard(reader)

    def unwatch(self, reader: object) -> None:
        del self._watching[reader]
        self._parked.discard(reader)

    def use_remote_reads(self, send_requests: Callable[[], None], _read_remote: object) -> None:
        self._send_read_requests = send_requests

    def send_read_requests(self) -> None:
        self.loop.within(self._send_read_requests)

    def schedule_tick(self) -> None:
        self._turn_soon()

    def retry_leaderless(self) -> None:
        """Do nothing, because simulated clients retry by themselves."""

    def introduce(self, born: list[int]) -> None:
        """Attach newly created topics to the readers that match them."""
        for reader in tuple(self._watching) if born else ():
            # A peer's watch has a fixed partition.
            handles = reader.adopt(born) if hasattr(reader, "adopt") else []
            for handle in handles:
                self.host.engine.watch(handle, True)
            self._wake(handles)

    def progress(self, woken: list[int]) -> None:
        """Release the responses that are now committed, and wake readers of these partitions."""
        if self._unsynced:
            waiting, self._unsynced = self._unsynced, []
            for mark, callback in waiting:
                if self.host.engine.has_reached(mark):
                    callback(True)
                else:
                    self._unsynced.append((mark, callback))
        self._wake(woken)

    def _wake(self, handles: list[int]) -> None:
        for reader, callback in tuple(self._watching.items()) if handles else ():
            if reader not in self._parked and not set(handles).isdisjoint(reader.handles):
                self.loop.within(callback)

    def when_synced(
        self, mark: int, callback: Callable[[bool], None], is_patient: bool = False
    ) -> None:
        self._unsynced.append((mark, callback))
        self._turn_soon()

    def fail_pending_commits(self) -> None:
        lost, self._unsynced = self._unsynced, []
        for _, callback in lost:
            callback(False)

    def _turn_soon(self) -> None:
        if not self._is_turning:
            self._is_turning = True
            self.host.world.at(self.host, 0, self._turn)

    def _turn(self) -> None:
        self._is_turning = False
        self.host.turn()

    # --- Stand-in for the disk tier ---

    def fetch(self, reader: Any, callback: Callable[[bool], None]) -> bool:
        def feed(result: Page | LoadedRecords | None) -> None:
            reader.feed(result)
            self.loop.within(lambda: callback(True))

        want = reader.want
        if isinstance(want, RecordRead):
            # The simulated disk has no log files, so the reader falls back to a page.
            delay_ns = self.host.world.rng.randint(*self.host.disk_ns)
            self.host.world.at(self.host, delay_ns, feed, want.load(None))
        elif want is not None:
            self.read_page(want, feed)
        return want is not None

    def read_page(self, want: ReadRequest, done: Callable[[Page | None], None]) -> None:
        host = self.host
        page = host.disk.page(want, _BATCHES_MAX)
        host.world.at(host, host.world.rng.randint(*host.disk_ns), done, page)

    async def _sealed(self, prefixes: Sequence[bytes]) -> dict[bytes, bytes]:
        """Read sealed records with a delay on both sides, during which more segments may seal."""
        await self._wait_for_disk()
        found = self.host.disk.subscriptions()
        await self._wait_for_disk()
        return {key: value for key, value in found.items() if key.startswith(tuple(prefixes))}

    async def _wait_for_disk(self) -> None:
        await asyncio.sleep(self.host.world.rng.randint(*self.host.disk_ns) / SECOND_NS)


async def _assume_leadership(_since_s: float) -> bool:
    """Skip the Raft barrier, which only HTTP reads beyond the end of a log depend on."""
    return True
