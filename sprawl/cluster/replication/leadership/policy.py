"""Decides when to move leadership voluntarily: to drain, to balance, or around a partition."""

from collections.abc import Collection, Sequence

from sprawl import limits
from sprawl.cluster.control.commands import SlotPlan, change_slots
from sprawl.cluster.replication.context import Context
from sprawl.cluster.replication.effects import Effects
from sprawl.cluster.replication.lag import FollowerLag
from sprawl.cluster.replication.leadership.elections import Elections
from sprawl.cluster.replication.leadership.health import NodeHealth
from sprawl.cluster.replication.leadership.preferred_leaders import PreferredLeaders
from sprawl.cluster.replication.leadership.proposals import Proposals
from sprawl.cluster.replication.leadership.transfers import Transfers
from sprawl.cluster.replication.messages import encode_transfer
from sprawl.cluster.replication.serving import ServedSlots
from sprawl.limits import SLOTS_COUNT
from sprawl.rpc.channels import Channel


class Leadership:
    """Chooses leadership transfers. All are best effort, and success shows in the slot table."""

    def __init__(
        self,
        context: Context,
        effects: Effects,
        *,
        proposals: Proposals,
        health: NodeHealth,
        lag: FollowerLag,
        served: ServedSlots,
        transfers: Transfers,
        elections: Elections,
        preferred: PreferredLeaders,
    ) -> None:
        self._context = context
        self._effects = effects
        self._proposals = proposals
        self._links = health.links
        self._health = health
        self._lag = lag
        self._served = served
        self._transfers = transfers
        self._elections = elections
        self._preferred = preferred
        self.is_withdrawing = False
        """Whether this node is leaving all slots to the other node of a two-node cluster."""
        # Remaining ticks for which the coordinator must lead all slots.
        # Consecutive ticks for which this node has had no connection to a live storage node.
        self._partitioned_ticks = 0
        self._reported_unreachable: frozenset[str] | None = None

    @property
    def may_balance(self) -> bool:
        """Whether this node is the coordinator and may distribute leadership across nodes."""
        is_ready = self._served.is_coordinator and self._context.assignments.is_fully_replicated
        is_split = any(map(self._health.is_partitioned, self._context.assignments.storage_nodes))
        return is_ready and not is_split

    def move(self, slots: Collection[int], target: str) -> None:
        """On the coordinator, ask the leaders of ``slots`` to transfer them to another replica."""
        context, table = self._context, self._context.table
        is_storage_node = target in context.assignments.storage_nodes
        if table is None or not self._served.is_coordinator or not is_storage_node:
            return
        by_leader: dict[str, list[tuple[int, int]]] = {}
        for slot in slots:
            leader, epoch, _, _ = context.assignments.index.entries[slot]
            if leader is not None and leader != target:
                by_leader.setdefault(leader, []).append((slot, epoch))
        for leader, slot_epochs in by_leader.items():
            for node_id in (target, leader):
                if node_id == context.me:
                    self.handle_transfer_request(target, slot_epochs)
                else:
                    self._effects.send(node_id, Channel.ACKS, encode_transfer(target, slot_epochs))

    def handle_transfer_request(self, target: str, slot_epochs: Sequence[tuple[int, int]]) -> None:
        """Act on the coordinator's request: the leader transfers, and the target keeps the slots."""
        if target == self._context.me:
            self._preferred.pin(slot_epochs)
        else:
            led = self._context.assignments.led
            slots = [slot for slot, epoch in slot_epochs if led.get(slot) == epoch]
            self._transfers.transfer_leadership({target: slots})

    def step_down(self) -> bool:
        """Give up leadership before shutdown. Return False if no led slot has other replicas."""
        if self._context.me not in self._context.assignments.replaceable_leaders:
            return False
        # Prefer a transfer: under steady writes this node has the longest log and would win again.
        if not self._transfer_all(self._health.transfer_candidates()):
            self._elections.depose(self._context.me)
        return True

    def withdraw(self) -> None:
        """In a two-node cluster, make the other node the only replica so that it can run alone.

        Call repeatedly while ``Replicator.has_partner`` is true. If both nodes withdraw at the
        same time, one of them ends up with all slots.
        """
        context, assignments = self._context, self._context.assignments
        if not assignments.is_pair:
            return
        # A node that withdraws for a snapshot keeps running.
        self.is_withdrawing = not context.installing
        (other,) = assignments.storage_nodes - {context.me}
        if self._transfers.is_running or self._proposals.is_pending:
            return
        only = (other,)
        if assignments.led:
            # The other node must first catch up on the slots that this node leads.
            led = assignments.led.items()
            self._transfers.start(
                {other: {slot: SlotPlan(slot, epoch, None, only, only) for slot, epoch in led}}
            )
            return
        plans = [
            SlotPlan(slot, group.epoch, group.leader, only, only)
            for group in assignments.groups
            if context.me in group.replicas and group.leader == other
            for slot in group.slots
        ]
        if plans:
            self._proposals.submit(change_slots(plans))

    def check_connectivity(self) -> None:
        """Report unreachable peers, and pass cluster-wide roles to a better connected node."""
        context, links, reports = self._context, self._links, self._context.link_reports
        # Suspected nodes are not included: they may be down, with peers yet to report it.
        alive = reports.keys()
        peers = context.assignments.members - {context.me}
        links.tick(alive & peers, context.connected, peers - context.dead)
        unreachable = links.unreachable
        if unreachable != self._reported_unreachable:
            self._reported_unreachable = unreachable
            self._effects.report_unreachable(unreachable)
        if not unreachable or context.ticks % limits.REPLICA_PARTITIONED_TICKS:
            return
        if context.raft_leader == context.me:
            # A node that the Raft leader cannot reach gets no metadata updates.
            candidates = context.voters.intersection(context.connected) - context.draining
            better = links.better_connected(reports, candidates, alive & context.voters)
            better = better or links.fully_connected(reports, candidates)
            if better is not None:
                self._effects.transfer_raft_leadership(better)
        leaders = alive & context.assignments.index.by_leader.keys()
        if self._served.is_coordinator and unreachable & leaders:
            # The coordinator must reach every slot leader.
            replicas = context.assignments.index.entries[0].replicas
            options = self._health.transfer_candidates().intersection(replicas)
            better = links.better_connected(reports, options, leaders)
            if better is not None:
                self._transfers.transfer_leadership({better: [0]})

    def check_partition(self) -> None:
        """Pass slots to fully connected replicas while another storage node cannot reach this one.

        That node could otherwise neither follow nor read them.
        """
        health = self._health
        is_partitioned = health.is_partitioned(self._context.me)
        self._partitioned_ticks = self._partitioned_ticks + 1 if is_partitioned else 0
        is_lasting = self._partitioned_ticks >= limits.REPLICA_DISCONNECTED_TICKS
        if is_lasting and self._transfers.is_step_due:
            candidates = health.transfer_candidates()
            self._transfer_all({name for name in candidates if not health.is_partitioned(name)})

    def yield_if_unfit(self) -> None:
        """Transfer all leadership if this node is draining or cannot use the bucket.

        A draining node still wins an election when it has the longest log.
        """
        context = self._context
        is_quiet = context.quiet_ticks >= limits.REPLICA_STEP_TICKS
        is_replaceable = context.me in context.assignments.replaceable_leaders
        if is_quiet and is_replaceable and not self._proposals.is_pending:
            self._transfer_all(self._successors())

    def tick_consolidation(self, *, retry: bool) -> None:
        """Move slots to the coordinator while there are under three replicas.

        The coordinator sends transfer requests only on ticks with ``retry``.
        """
        context, assignments = self._context, self._context.assignments
        if not assignments.is_undersized:
            return
        coordinator = assignments.coordinator
        if coordinator is None or assignments.vacancies or assignments.has_single_leader:
            return
        # A draining coordinator transfers its own slots, and its successor collects the rest.
        if coordinator != context.me:
            is_leaving = coordinator in context.draining and context.me not in context.draining
            if assignments.led and not is_leaving:
                self._transfers.transfer_leadership({coordinator: assignments.led})
        elif retry and not self._successors():
            self.move(range(SLOTS_COUNT), context.me)

    def _transfer_all(self, candidates: Collection[str]) -> bool:
        """Transfer each led slot to a replica among ``candidates``. Return whether it started.

        Replicas that keep up come first, and then the order of the placement.
        """
        if not candidates:
            return False
        wanted: dict[str, list[int]] = {}
        for group, target, slots in self._context.assignments.led_by_target:
            replicas = (name for name in (*target, *group.replicas) if name in group.replicas)
            if options := [name for name in replicas if name in candidates]:
                wanted.setdefault(min(options, key=self._lag.is_lagging), []).extend(slots)
        return self._transfers.transfer_leadership(wanted)

    def _successors(self) -> set[str]:
        """Return the nodes ready to replace this one as leader, if it should stop leading."""
        context = self._context
        is_draining = context.me in context.draining
        if not (is_draining or context.preferred_leaders) or self.is_withdrawing:
            return set()
        candidates = self._health.transfer_candidates()
        if not is_draining:
            candidates &= context.preferred_leaders
        # A node with missing connections would lose the slots again.
        return {
            name
            for name in candidates
            if self._lag.is_caught_up(name) and not self._health.unreachable_from(name)
        }
