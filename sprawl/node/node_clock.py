"""Drive ``Timekeeper`` from the system clocks, and follow or report a step of the wall clock.

Node time jumps forward only after the skipped interval is durably recorded as downtime, so that
retention never counts it, even after a crash.

Timestamps, TTLs and retention use node time. Connection deadlines use the monotonic clock, and log
lines and S3 signatures use the wall clock.

On a single node, a wrong clock at startup looks like a long outage. Stops and suspends are
therefore downtime too: a wrong clock can hide messages with a TTL, but cannot delete them early. In
exchange, data stays three days longer after a three-day outage. A second timestamp per entry would
enlarge every format, and a confirmation after each outage would prevent unattended restarts.

One leader's timestamps advance the node time of every replica, so a member of a cluster does not
start from its own wall clock. It neither replicates nor accepts publishes until it has the time of
the other members.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from heapq import nlargest
from operator import itemgetter
from typing import TYPE_CHECKING, Final, Protocol

from sprawl.broker.node_view import ClockState
from sprawl.cluster.clock_report import ClockFault, ClockReport
from sprawl.errors import SprawlError
from sprawl.limits import CLOCK_DIFFERENCE_S_MAX, CLOCK_TRUST_S, DOWNTIME_S_MAX
from sprawl.node.clock_steps import UNDECIDED, Decision, PeerClock, decide
from sprawl.node.tasks import Tasks
from sprawl.node.timekeeper import Timekeeper, start_time_ns
from sprawl.system.clock import SECOND_NS, Clock, go_duration, rfc3339

if TYPE_CHECKING:
    from sprawl._hot.timing import NodeTime

_log: Final = logging.getLogger("sprawl.node")

# All nodes react to a step within this many ticks. Peers are polled less often after that.
_ADJUSTMENT_TICKS: Final = 15
_POLL_TICKS: Final = 5
# A message with a TTL suggests that more will arrive, possibly while node time jumps.
_RECENT_TTL_TICKS: Final = 600
_LOGGED_TOPICS_MAX: Final = 20

AddDowntime = Callable[[int, int], Awaitable[None]]
"""Durably records a downtime interval, which retention does not count."""

Downtimes = Callable[[], Sequence[tuple[int, int]]]
"""Returns the downtime intervals, oldest first."""


class Peers(Protocol):
    """The clocks of the cluster's other members."""

    def has_fault(self) -> bool:
        """Return whether the last report of any member has a clock fault."""

    async def measure(self) -> Sequence[PeerClock | None]:
        """Poll the clocks of the other members. None stands for one that does not respond."""


class NodeClock:
    """Maintains node time, the clock for message timestamps, which never goes backwards.

    Call ``begin`` when the log opens, then ``tick`` once a second. A member of a cluster does not
    trust its wall clock alone: its node time stays in the past until ``synchronize``.
    """

    def __init__(self, time: NodeTime, clock: Clock, tasks: Tasks) -> None:
        self.now_ns: Final = time.now_ns
        self.peers: Peers | None = None
        self.has_ttls: Callable[[], bool] = lambda: False
        self.take_expired_in_downtime: Callable[[], list[tuple[str, int]]] = list
        """Returns the topics with messages that have just expired in downtime, and their counts."""
        self.save_lag: Callable[[int], Awaitable[object]] | None = None
        """Persists the value for ``restore_lag``."""
        self.on_step: list[Callable[[], None]] = []
        """Called on each tick for a while after a step, to recompute deadlines."""
        self.is_synchronized = True
        """False from ``begin`` to ``synchronize`` on a node that has peers."""
        self._has_peers = False
        self._start_newest_ns = 0
        self._clock = clock
        self._tasks = tasks
        self._keeper = Timekeeper(time)
        self._add_downtime: AddDowntime | None = None
        self._downtimes: Downtimes = lambda: ()
        self._newest_ns: Callable[[], int] = lambda: 0
        self._copied_end_ns: Callable[[], int] = lambda: 0
        self._set_lead: Callable[[int], None] = lambda _: None
        # The end of the latest durable downtime interval.
        self._recorded_downtime_end_ns = 0
        self._decision = UNDECIDED
        self._logged_fault = ""
        self._saved_lag_ns = 0
        # The wall clock minus the monotonic clock, which changes only at a step.
        self._wall_origin_ns = clock.now_ns() - clock.monotonic_ns()
        self._ticks = self._stable_ticks = self._unstable_ticks = 0
        self._ttls_until_tick = self._jumped_until_tick = self._notify_until_tick = 0
        # Node time and the reference time minus the monotonic clock, at the last tick.
        self._origins_ns: tuple[int, int] | None = None
        self._slept_ns = clock.slept_ns()
        self._jump_lock = asyncio.Lock()

    def use_log(
        self,
        add_downtime: AddDowntime,
        downtimes: Downtimes,
        newest_ns: Callable[[], int],
        copied_end_ns: Callable[[], int] = lambda: 0,
    ) -> None:
        """Attach the log that stores downtime intervals. The log may also add its own.

        Downtime does not count toward message age. ``add_downtime`` stores an interval and
        ``downtimes`` lists them. ``newest_ns`` returns the log's latest timestamp, which may come
        from another node. ``copied_end_ns`` returns the end of the intervals that came with
        snapshots, which do not indicate clock skew.
        """
        self._add_downtime = add_downtime
        self._downtimes = downtimes
        self._newest_ns = newest_ns
        self._copied_end_ns = copied_end_ns
        self._recorded_downtime_end_ns = min(self._downtime_end(), self.now_ns())

    def report_lead_to(self, set_lead: Callable[[int], None]) -> None:
        """Pass ``lead_ns`` to ``set_lead``, now and whenever the clocks are compared."""
        self._set_lead = set_lead
        set_lead(self.lead_ns())

    def lead_ns(self) -> int:
        """Return how far node time is ahead of the time that deliveries follow, or 0 if negligible.

        It is negative only for a confirmed wall clock. One that is behind by more than any outage is
        ignored.
        """
        lead_ns = self.now_ns() - self._clock.now_ns()
        if self._decision.correction_s is None or self._has_wall_clock_stepped():
            lead_ns = max(lead_ns, 0)
        else:
            lead_ns -= round(self._decision.correction_s * SECOND_NS)
        return lead_ns if SECOND_NS <= abs(lead_ns) <= DOWNTIME_S_MAX * SECOND_NS else 0

    def restore_lag(self, lag_ns: int) -> None:
        """Make ``begin`` stay behind the wall clock, so that a restart does not accept a step."""
        self._saved_lag_ns = lag_ns

    def begin(self, newest_ns: int, *, has_peers: bool = False) -> int:
        """Initialize and return node time, given the log's latest timestamp (0 if none)."""
        self._slept_ns, self._start_newest_ns = self._clock.slept_ns(), newest_ns
        self._has_peers, self.is_synchronized = has_peers, not has_peers
        return self._keeper.begin(
            newest_ns, self._clock.monotonic_ns(), self._lagging_wall_ns(), is_deferred=has_peers
        )

    def reported_ns(self) -> int:
        """Return node time or, before ``synchronize``, the time that the wall clock suggests."""
        if self.is_synchronized:
            return self.now_ns()
        return max(self.now_ns(), start_time_ns(self._start_newest_ns, self._lagging_wall_ns()))

    async def synchronize(self, offset_s: float = 0, *, has_data: bool = True) -> None:
        """Advance node time to ``reported_ns`` plus the offset of the cluster's time. Idempotent.

        The skipped time is downtime, unless the node has no data that could age.
        """
        if abs(offset_s) < 1:
            # This may be the error of the measurement, which must not add up over restarts.
            offset_s = 0
        ahead_ns = max(self.reported_ns() + round(offset_s * SECOND_NS) - self.now_ns(), 0)
        async with self._jump_lock:
            if self.is_synchronized:
                return
            assert self._add_downtime is not None, "use_log must be called before synchronize"
            self._slept_ns, to_ns = self._clock.slept_ns(), self.now_ns() + ahead_ns
            from_ns = self.now_ns() if has_data and self._start_newest_ns else to_ns
            try:
                await self._add_downtime(from_ns, to_ns)
            except SprawlError as error:
                # A full disk must not stop the node. The next time record includes the interval.
                _log.warning("cannot record the downtime: %s", error.detail)
            self._recorded_downtime_end_ns = max(self._recorded_downtime_end_ns, to_ns)
            self._skip(self.now_ns() + ahead_ns)
            self.is_synchronized = True
        if abs(offset_s) > CLOCK_DIFFERENCE_S_MAX:
            _log.warning(
                "the system clock is %.0f s %s the cluster's time, which this node uses instead",
                abs(offset_s),
                "ahead of" if offset_s < 0 else "behind",
            )

    def _lagging_wall_ns(self) -> int:
        """Return the wall clock without a step that the previous run did not follow."""
        wall_ns = self._clock.now_ns()
        lagging_ns = wall_ns - self._saved_lag_ns
        was_undone = lagging_ns <= self._start_newest_ns - CLOCK_DIFFERENCE_S_MAX * SECOND_NS
        return wall_ns if was_undone else lagging_ns

    async def tick(self) -> None:
        """Adjust node time toward the wall clock, or report why that is not safe."""
        self._ticks += 1
        self._log_expired_in_downtime()
        if self.has_ttls():
            self._ttls_until_tick = self._ticks + _RECENT_TTL_TICKS
        if not self.is_synchronized:
            return
        async with self._jump_lock:
            await self._skip_sleep()
            await self._follow_log()
            decision = UNDECIDED if self._has_wall_clock_stepped() else self._decision
            reference_ns = self._clock.now_ns() + round((decision.correction_s or 0) * SECOND_NS)
            to_ns = self._keeper.tick(self._clock.monotonic_ns(), reference_ns)
            if to_ns is not None and (decision.has_majority or not self._has_peers):
                await self._jump(to_ns)
            await self._follow_step()
            await self._publish()

    def _log_expired_in_downtime(self) -> None:
        """Report the TTLs that a fast clock would have ended. Readers get no gap for them."""
        if not (counts := self.take_expired_in_downtime()):
            return
        largest = nlargest(_LOGGED_TOPICS_MAX, counts, key=itemgetter(1))
        _log.warning(
            "messages expired during a stop or a clock jump, which was too early if the system "
            "clock is fast: %d in all; %s",
            sum(count for _, count in counts),
            ", ".join(f"{count} in topic {name}" for name, count in largest),
        )

    async def accept(self) -> None:
        """Trust the wall clock: jump if it is ahead, or run at half speed until it catches up.

        Shielded from cancellation. Otherwise an interval could be recorded but not skipped, and
        messages appended during it would not age.
        """
        await asyncio.shield(self._tasks.start("node.accept-clock", self._accept_wall_clock()))

    async def _accept_wall_clock(self) -> None:
        await self.synchronize()
        async with self._jump_lock:
            await self._skip_sleep()
            to_ns = self._keeper.accept(self._clock.monotonic_ns(), self._clock.now_ns())
            if to_ns is not None:
                await self._jump(to_ns)
            self._decision, self._unstable_ticks = UNDECIDED, 0
            await self._publish()

    def state(self) -> ClockState:
        """Return node time, wall time and whether the wall clock is suspect."""
        return ClockState(
            node_ns=self.reported_ns(),
            wall_ns=self._clock.now_ns(),
            is_suspect=self._keeper.is_suspect or bool(self._fault()),
            lead_ns=self.lead_ns(),
        )

    def report(self) -> ClockReport:
        """Return the state of the clocks for peers and for ``doctor``."""
        return ClockReport(
            wall_ahead_s=round((self._clock.now_ns() - self.reported_ns()) / SECOND_NS, 3),
            fault=self._fault(),
            has_ttls=self._ticks < self._ttls_until_tick or self.has_ttls(),
            has_jumped=self._ticks < self._jumped_until_tick,
            is_behind=self.lead_ns() < -CLOCK_DIFFERENCE_S_MAX * SECOND_NS,
        )

    def _fault(self) -> str:
        if self._unstable_ticks > 2 * CLOCK_TRUST_S:
            return ClockFault.UNSTABLE.value
        fault = self._decision.fault
        is_accepted = fault is ClockFault.BEHIND and self._keeper.is_slowed
        return "" if fault is None or is_accepted else fault.value

    def _has_wall_clock_stepped(self) -> bool:
        origin_ns = self._clock.now_ns() - self._clock.monotonic_ns()
        return abs(origin_ns - self._wall_origin_ns) >= SECOND_NS

    async def _follow_step(self) -> None:
        """Decide on a wall clock that has been stable for a tick, and jump after a few more."""
        self._stable_ticks = 0 if self._has_wall_clock_stepped() else self._stable_ticks + 1
        self._wall_origin_ns = self._clock.now_ns() - self._clock.monotonic_ns()
        is_trusted = self._stable_ticks >= CLOCK_TRUST_S
        self._unstable_ticks = 0 if is_trusted else self._unstable_ticks + 1
        differs = abs(self._clock.now_ns() - self.now_ns()) >= SECOND_NS
        if not self._stable_ticks or not (differs or (self.peers and self.peers.has_fault())):
            self._decision = UNDECIDED
            return
        is_recent = self._stable_ticks <= _ADJUSTMENT_TICKS or self._ticks < self._notify_until_tick
        if is_recent or not self._ticks % _POLL_TICKS:
            self._decision = correction_s, _, may_jump = await self._decide()
            if may_jump and is_trusted and not self._has_wall_clock_stepped():
                await self._jump(self._clock.now_ns() + round((correction_s or 0) * SECOND_NS))

    async def _decide(self) -> Decision:
        peers = await self.peers.measure() if self.peers else ()
        decision = decide(self.report(), peers)
        if decision.fault is ClockFault.UNCONFIRMED and None in peers:
            # A poll that times out does not revoke an earlier confirmation.
            return decision._replace(correction_s=self._decision.correction_s)
        return decision

    async def _skip_sleep(self) -> None:
        """Advance node time over a system suspend, during which it did not run."""
        slept_ns = self._clock.slept_ns() - self._slept_ns
        if slept_ns < SECOND_NS:
            return
        to_ns = self.now_ns() + slept_ns
        await self._record_downtime(to_ns)
        self._skip(to_ns)
        self._slept_ns += slept_ns
        _log.info("the machine slept for %s", go_duration(slept_ns))

    async def _follow_log(self) -> None:
        """Advance node time to the log's latest timestamp, which a peer's clock may have set.

        Also persists the downtime intervals that the log recorded for clock skew.
        """
        await self._follow_downtimes()
        if (newest_ns := self._newest_ns()) > self.now_ns():
            self._skip(newest_ns)

    async def _follow_downtimes(self) -> None:
        until_ns, from_ns = self._downtime_end(), self.now_ns()
        if until_ns <= self._recorded_downtime_end_ns:
            return
        await self._record_downtime(max(until_ns, from_ns))
        if until_ns > from_ns:
            self._skip(until_ns)
            _log.warning(
                "node time jumped from %s to %s to match another node: compare the clocks "
                "of all nodes",
                rfc3339(from_ns),
                rfc3339(until_ns),
            )
        elif until_ns > self._copied_end_ns():
            _log.warning(
                "node time is %s, and another node is behind: retention is paused; "
                "compare the clocks of all nodes",
                rfc3339(from_ns),
            )

    def _downtime_end(self) -> int:
        return max((end_ns for _, end_ns in self._downtimes()), default=0)

    def _skip(self, to_ns: int) -> None:
        """Advance node time, and update the lead before any delivery can use the old one."""
        was_behind = self.report().is_behind
        self._keeper.skip(self._clock.monotonic_ns(), to_ns)
        lead_ns = self.lead_ns()
        self._set_lead(lead_ns)
        if was_behind and abs(lead_ns) <= CLOCK_DIFFERENCE_S_MAX * SECOND_NS:
            self._jumped_until_tick = self._ticks + _ADJUSTMENT_TICKS

    async def _jump(self, to_ns: int) -> None:
        from_ns = self.now_ns()
        await self._record_downtime(to_ns)
        # The wall clock kept running during the fsync.
        to_ns += self.now_ns() - from_ns
        self._skip(to_ns)
        self._keeper.jump(self._clock.monotonic_ns(), to_ns)
        _log.warning(
            "node time went from %s to the wall clock's %s", rfc3339(from_ns), rfc3339(to_ns)
        )

    async def _record_downtime(self, to_ns: int) -> None:
        """Exclude the time from now to ``to_ns`` from message age, before the clock skips it."""
        assert self._add_downtime is not None, "use_log must be called before tick"
        await self._add_downtime(self.now_ns(), to_ns)
        self._recorded_downtime_end_ns = max(self._recorded_downtime_end_ns, to_ns)

    async def _publish(self) -> None:
        """Pass the state of the clocks to deliveries, the node's log and the disk."""
        lead_ns, origin_ns = self.lead_ns(), self.now_ns() - self._clock.monotonic_ns()
        self._set_lead(lead_ns)
        origins_ns = origin_ns, origin_ns - lead_ns
        pairs = zip(origins_ns, self._origins_ns or origins_ns, strict=True)
        self._origins_ns = origins_ns
        if any(after_ns - before_ns >= SECOND_NS for after_ns, before_ns in pairs):
            self._notify_until_tick = self._ticks + _ADJUSTMENT_TICKS
        if self._ticks < self._notify_until_tick:
            for notify in self.on_step:
                notify()
        report = self.report()
        if report.fault != self._logged_fault:
            self._logged_fault = report.fault
            if report.fault:
                _log.warning("%s. %s", *report.describe_fault())
            elif abs(report.wall_ahead_s) <= CLOCK_DIFFERENCE_S_MAX:
                _log.warning("the wall clock is trusted again")
        is_ahead = CLOCK_DIFFERENCE_S_MAX < report.wall_ahead_s <= DOWNTIME_S_MAX
        lag_ns = round(report.wall_ahead_s * SECOND_NS) if is_ahead else 0
        if self.save_lag and abs(lag_ns - self._saved_lag_ns) >= SECOND_NS:
            await self.save_lag(lag_ns)
            self._saved_lag_ns = lag_ns
