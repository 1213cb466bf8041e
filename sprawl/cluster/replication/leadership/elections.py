"""Runs slot failover: deposes failed leaders and elects new ones.

Deposing a leader starts a leaderless epoch, which fences it. The replicas then report their log
positions to the Raft leader, which picks the winners by the rules in ``failover``.

A leader has failed when gossip declares it dead, or when its link is down and its host refuses
connections. A wrong verdict costs only an election. Replicas do not persist epochs, so a restarted
node passes a Raft read barrier before it participates, and its slots get new epochs.
"""

import logging
from collections.abc import Iterable
from typing import Final

from sprawl import limits
from sprawl._native import Replicas
from sprawl.cluster.control.commands import SlotPlan, change_slots
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.effects import Effects
from sprawl.cluster.replication.failover import Failover
from sprawl.cluster.replication.leadership.health import NodeHealth
from sprawl.cluster.replication.leadership.proposals import Proposals
from sprawl.cluster.replication.messages import LogPosition, decode_positions, encode_positions
from sprawl.common.model import short_id
from sprawl.rpc.channels import Channel

_log: Final = logging.getLogger("sprawl.cluster")


class Elections:
    """This node's part in slot elections, both as a replica and as the Raft leader."""

    def __init__(
        self,
        context: Context,
        log: Replicas,
        effects: Effects,
        proposals: Proposals,
        health: NodeHealth,
    ) -> None:
        self._context = context
        self._log = log
        self._effects = effects
        self._proposals = proposals
        self._health = health
        self._failover = Failover(is_volatile=log.is_volatile)
        self._conditions: tuple[object, ...] = ()
        self._changed_tick = self._attempted_tick = 0
        # The last report of each peer that was recorded under this slot table, and its tick.
        self._last_reports: dict[str, tuple[bytes, int]] = {}

    def table_changed(self) -> None:
        """Open an election for each newly leaderless slot, and close the decided ones."""
        self._failover.set_vacancies(self._context.assignments.vacancies, self._context.ticks)
        self._last_reports.clear()

    def peer_disconnected(self, node_id: str) -> None:
        """Discard the log positions that a disconnected peer reported for open elections."""
        self._failover.forget(node_id)
        self._last_reports.pop(node_id, None)

    def receive_positions(self, node_id: str, report: bytes) -> None:
        """Record a replica's report, and decide the elections that now have enough reports.

        A recent duplicate is dropped, or a slow Raft leader would fall ever further behind the
        retries. Raises ValueError if the report is malformed.
        """
        ticks = self._context.ticks
        last, last_tick = self._last_reports.get(node_id, (None, 0))
        if report == last and ticks - last_tick < limits.REPLICA_REPORT_SOON_TICKS:
            return
        self._record_positions(node_id, decode_positions(report))
        self._last_reports[node_id] = report, ticks
        self._elect()
        self._depose_failed_leaders()

    def depose(self, node_id: str) -> None:
        """Propose a leaderless epoch for every slot that a node leads.

        Unlike ``BeginFailover``, this moves the node to the end of each replica list, so that it
        loses a tied election.
        """
        plans = []
        for group in self._context.assignments.groups_led_by(node_id):
            order = (*(name for name in group.replicas if name != node_id), node_id)
            in_sync = group.plan(0).in_sync
            plans += [SlotPlan(slot, group.epoch, None, order, in_sync) for slot in group.slots]
        self._proposals.submit(change_slots(plans))

    def advance(self) -> None:
        """Report local log positions for leaderless slots, and decide elections if Raft leader.

        A node that has restarted first gives up the slots that it leads.
        """
        context = self._context
        if context.table is None:
            return
        if context.is_rejoining and context.is_metadata_current:
            if not self._proposals.is_pending:
                self.depose(context.me)
            return
        if context.assignments.vacancies and self._is_attempt_due():
            self._attempted_tick = context.ticks
            if context.is_participating and context.raft_leader:
                self._report_positions()
            self._elect()
        # A slot without a quorum can stay vacant for long, and must not block other failovers.
        self._depose_failed_leaders()

    def _is_attempt_due(self) -> bool:
        """Return True shortly after a change, and otherwise once a second.

        An attempt visits every vacant slot. Repeating a blocked election on every tick would
        saturate the Raft leader's event loop, and its links would time out.
        """
        context = self._context
        conditions = (context.raft_leader, context.is_participating, frozenset(context.connected))
        if conditions != self._conditions:
            self._conditions, self._changed_tick = conditions, context.ticks
        return (
            context.table_age_ticks <= limits.REPLICA_ELECTION_EAGER_TICKS
            or context.ticks - self._changed_tick <= limits.REPLICA_REPORT_SOON_TICKS
            or context.ticks - self._attempted_tick >= limits.REPLICA_REPORT_TICKS
        )

    def _report_positions(self) -> None:
        """Send the Raft leader this replica's position in each fully synced leaderless slot."""
        context = self._context
        epochs = {
            slot: vacancy.epoch
            for slot, vacancy in context.assignments.vacancies.items()
            if context.me in vacancy.replicas
        }
        incomplete = frozenset(self._log.possibly_incomplete_slots())
        positions = [
            LogPosition(one.slot, one.epoch, one.last_epoch, one.end, one.slot in incomplete)
            for one in self._log.positions(list(epochs))
            if (one.synced == one.end or one.slot in context.installing)
            and one.epoch == epochs.get(one.slot)
        ]
        if witnessed := context.witnessed:
            positions = [
                one.as_witness(witnessed[one.slot]) if one.slot in witnessed else one
                for one in positions
            ]
        if context.raft_leader == context.me:
            self._record_positions(context.me, positions)
        elif context.raft_leader is not None and positions:
            self._effects.send(context.raft_leader, Channel.ACKS, encode_positions(positions))

    def _record_positions(self, node_id: str, positions: Iterable[LogPosition]) -> None:
        """Record a replica's positions, except in slots that it might win but is unfit to lead."""
        context, health = self._context, self._health
        vacancies = context.assignments.vacancies
        # Ignore a stalled node only for a while: it is needed if another replica lost entries.
        if (
            node_id in context.stalled
            and context.table_age_ticks < limits.REPLICA_ELECTION_WAIT_TICKS
        ):
            positions = [
                position
                for position in positions
                if position.slot in vacancies
                and not health.has_healthy_majority(vacancies[position.slot].replicas)
            ]
        if health.unreachable_from(node_id):
            positions = [
                position
                for position in positions
                if position.slot in vacancies
                and health.reaches_majority(node_id, vacancies[position.slot].replicas)
            ]
        self._failover.record(node_id, positions)

    def _may_propose(self) -> bool:
        context = self._context
        is_raft_leader = context.table is not None and context.raft_leader == context.me
        return is_raft_leader and not self._proposals.is_pending

    def _elect(self) -> None:
        context = self._context
        if not self._may_propose() or not context.assignments.vacancies:
            return
        connected = {context.me, *context.connected}
        # Give the preferred replica a moment to report.
        awaited = connected if context.table_age_ticks < limits.REPLICA_REPORT_SOON_TICKS else ()
        live = connected | (context.assignments.members - context.dead)
        commands = self._failover.elect(awaited, live, context.ticks, context.draining)
        # The processes of one host store a single copy, and never acknowledge at level quorum.
        placement = context.assignments.placement
        is_single_copy = placement.is_sharded and placement.copies == 1
        if not is_single_copy and (count := len(self._failover.unclean_slots)):
            self._log.count_possible_losses(count)
            _log.warning(
                "Unclean leader election in %d slots: most replicas lost their in-memory log"
                if self._log.is_volatile
                else "Unclean leader election in %d slots: most replicas crashed, so the last "
                "messages acknowledged at durability level quorum may be lost",
                count,
            )
        for command in commands:
            self._proposals.submit(command)

    def _depose_failed_leaders(self) -> None:
        if not self._may_propose():
            return
        dead, stalled = self._context.dead, self._health.stalled_leaders()
        failed = dead | self._health.isolated_nodes() | stalled
        for node_id in sorted(failed & self._context.assignments.replaceable_leaders):
            reason = "is down" if node_id in dead else "cannot reach most of its peers"
            if node_id in stalled:
                reason = "reports a stalled disk or a wrong clock"
            _log.warning("Node %s %s: failing over its slots", short_id(node_id), reason)
            self.depose(node_id)
