"""Apply the delivery rules that span partitions when different nodes lead them.

Four rules do: key order after a topic grows, exclusive keys for redriven and delayed messages,
delivering suspects one at a time, and ``max_rate_per_key`` (see
docs/design/delivery.md#rules-that-span-partitions). The subscription's owner sends a ``Directive``
with each pull from a partition leader and gets ``Withheld`` back. Missing or outdated reports only
delay messages, or give a key one extra burst.
"""

from collections.abc import Callable, Iterator
from collections.abc import Set as AbstractSet
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from sprawl._native import Subscription
from sprawl.delivery.rpc.messages import Directive, KeyReport, Withheld
from sprawl.system.clock import SECOND_NS

WITHHELD_PULL_ROUNDS: Final = 3
"""Rounds of pulls that a withheld message needs: find it, collect the reports, deliver it."""

_REPORTED_KEYS_MAX: Final = 4_096
# The topic id of a shard's requests for locks; see `key_locks.rs`.
_KEY_REQUESTS: Final = 2**64 - 2
# A partition's requests can end this long before the owner learns that its leader has changed.
_LEADER_CHANGE_NS: Final = 30 * SECOND_NS


def follow_directive(
    native: Subscription, directive: Directive, now_ns: Callable[[], int], *, is_owner: bool
) -> None:
    """Apply the subscription owner's cross-partition delivery constraints to local partitions."""
    native.coordinate(directive.allows_suspects, directive.reports, is_owner, directive.locks_epoch)
    if directive.key_rates:
        native.apply_key_rate_updates(directive.key_rates, now_ns())


def report_withheld(native: Subscription, wanted_topics: list[int], now_ns: int) -> Withheld | None:
    """Report what this partition leader withholds to the subscription's owner, or return None.

    The report includes the unacknowledged keys of ``wanted_topics``, which other leaders need to
    preserve key order.
    """
    usage = native.take_key_usage()
    if not (wanted_topics or native.has_suspects or native.fenced_topics):
        return Withheld(key_usage=usage) if usage else None
    reports = native.key_reports(wanted_topics, _REPORTED_KEYS_MAX, now_ns) + native.key_locks()
    return Withheld(native.has_suspects, native.fenced_topics, reports, usage)


def _key_requests(withheld: Withheld) -> list[KeyReport]:
    return [report for report in withheld.reports if report[0] == _KEY_REQUESTS]


class Coordination:
    """Enforces, on a subscription's owner, the delivery rules that span partition leaders.

    Leaders withhold messages to preserve key order after a topic gains partitions, and so that
    suspects (messages that may crash their consumer) are delivered one at a time.
    """

    def __init__(self, native: Subscription, node_id: str, now_ns: Callable[[], int]) -> None:
        self._native: Final = native
        self._node_id: Final = node_id
        self._now_ns: Final = now_ns
        self._withheld_by_node: dict[str | None, Withheld] = {}
        self._node_delivering_suspects: str | None = None
        # The version of the keys' token buckets that was last sent to each node.
        self._key_rate_versions: Final[dict[str | None, int]] = {}
        self._seeks_in_progress = 0
        # The directive for when nothing is withheld. Its epoch differs from an earlier owner's.
        self._default_directive = Directive(allows_suspects=False, locks_epoch=now_ns())
        self._was_active = False
        self._inactive_since_ns = 0
        self.generation = 0
        """Increases whenever reports that were requested earlier become invalid."""

    @property
    def is_active(self) -> bool:
        """Whether a message is withheld, so that the other leaders have to be polled."""
        native = self._native
        return native.has_remote and bool(
            self._withheld_by_node or native.has_suspects or native.fenced_topics
        )

    def update_local(self) -> None:
        """Apply the cross-partition delivery constraints to this node's own partitions."""
        if self._native.has_remote:
            directive = self._order_directive(self._node_id)
            follow_directive(self._native, directive, self._now_ns, is_owner=True)
        else:
            self._withheld_by_node.clear()
            self._native.coordinate(True, (), True, self._default_directive.locks_epoch)

    def build_directive(self, node_id: str | None) -> Directive:
        """Build the cross-partition delivery constraints for the next pull from a node."""
        directive, versions = self._order_directive(node_id), self._key_rate_versions
        if node_id == self._node_id:
            return directive
        updates, versions[node_id] = self._native.key_rate_updates(versions.get(node_id, 0))
        return replace(directive, key_rates=updates) if updates else directive

    def _order_directive(self, node_id: str | None) -> Directive:
        if not self.is_active:
            if self._was_active:
                self._was_active, self._inactive_since_ns = False, self._now_ns()
            return self._default_directive
        self._was_active = True
        local = Withheld(self._native.has_suspects, self._native.fenced_topics)
        nodes = {**self._withheld_by_node, self._node_id: local}
        candidates = [node for node, withheld in nodes.items() if withheld.has_suspects]
        if self._node_delivering_suspects not in candidates:
            self._node_delivering_suspects = next(iter(candidates), None)
        own = nodes.pop(node_id, Withheld())
        wanted = {topic for other in nodes.values() for topic in other.fenced_topics}
        if node_id == self._node_id:
            reports = self._reports_for(node_id, [*own.fenced_topics, *wanted])
        else:
            reports = self._reports_for(node_id, own.fenced_topics) + self._native.key_locks()
        allows_suspects = node_id == self._node_delivering_suspects
        return Directive(
            allows_suspects, sorted(wanted), reports, self._default_directive.locks_epoch
        )

    def _reports_for(self, node_id: str | None, topics: list[int]) -> list[KeyReport]:
        if not topics or self._seeks_in_progress:
            return []
        others = (withheld for node, withheld in self._withheld_by_node.items() if node != node_id)
        reports = [report for withheld in others for report in withheld.reports]
        if node_id != self._node_id:
            reports += self._native.key_reports(topics, _REPORTED_KEYS_MAX, self._now_ns())
        return reports

    def observe(self, node_id: str | None, withheld: Withheld | None, generation: int) -> None:
        """Store what a partition leader reported as withheld in its pull response.

        ``generation`` is the value of that attribute when the pull was sent. If it has changed
        since, the reported keys are discarded.
        """
        if withheld is not None and withheld.key_usage:
            self._native.add_key_usage(withheld.key_usage, self._now_ns())
            if not (withheld.has_suspects or withheld.fenced_topics or withheld.reports):
                withheld = None
        had_reports = bool(self._withheld_by_node)
        if withheld is None or node_id == self._node_id:
            self._withheld_by_node.pop(node_id, None)
        elif generation == self.generation:
            self._withheld_by_node[node_id] = withheld
        else:
            self._withheld_by_node[node_id] = replace(withheld, reports=_key_requests(withheld))
        if had_reports or self._withheld_by_node:
            # The next directive must have the locks that follow from this report.
            self.update_local()

    def retain(self, leaders: AbstractSet[str | None]) -> None:
        """Forget the nodes that no longer lead a partition of the subscription."""
        for node_id in self._withheld_by_node.keys() - leaders:
            if _key_requests(self._withheld_by_node[node_id]):
                self.invalidate()
            del self._withheld_by_node[node_id]

    def invalidate(self) -> None:
        """Discard the leaders' reports of unacked keys: a seek or failover may have undone acks."""
        self.generation += 1
        self._key_rate_versions.clear()  # A new leader needs all token buckets.
        self._withheld_by_node = {
            node: replace(one, reports=_key_requests(one))
            for node, one in self._withheld_by_node.items()
        }
        inactive_ns = 0 if self._was_active else self._now_ns() - self._inactive_since_ns
        if self.is_active or inactive_ns < _LEADER_CHANGE_NS:
            # A new leader restores leases without their locks.
            epoch = max(self._default_directive.locks_epoch + 1, self._now_ns())
            self._default_directive = replace(self._default_directive, locks_epoch=epoch)

    @contextmanager
    def seek_in_progress(self) -> Iterator[None]:
        """Stop relaying unacked keys between leaders while a seek has reached only some."""
        self._seeks_in_progress += 1
        try:
            yield
        finally:
            self._seeks_in_progress -= 1
            self.invalidate()
