"""Decide from the seeds' responses whether to join a cluster or bootstrap one.

This state machine has no I/O, clock or randomness. While a seed might have a cluster, only one node
may bootstrap: the first in a shared seed list, or the lowest id among nodes that list each other or
share a host name. A node does not bootstrap once it has seen a cluster, or while one expects it or
uses it as a seed. A node with user data never joins another cluster.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

import msgspec
from msgspec import Struct

from sprawl.cluster.membership.join_protocol import JoinResponse
from sprawl.limits import MEMBERS_COUNT_MAX, REPLICAS_WANTED_COUNT
from sprawl.system.clock import SECOND_NS, backoff

_BACKOFF_NS_MIN: Final = SECOND_NS // 10
_BACKOFF_NS_MAX: Final = SECOND_NS
# A node with user data waits this long for its seeds, and beyond that for requests in flight.
_SEED_WAIT_NS: Final = 2 * SECOND_NS
# A node that is its own only seed waits this long to be contacted by an existing cluster, because
# one connection attempt can take that long.
_CALLER_WAIT_NS: Final = 5 * SECOND_NS
# Once a majority of the seeds is up, the first seed waits this long for the rest.
_GRACE_NS: Final = SECOND_NS


class Serve(Struct, frozen=True):
    """Decision: resume this node's single-node cluster, or bootstrap a new one."""


class JoinVia(Struct, frozen=True):
    """Decision: join the cluster of ``seed``."""

    seed: str


class Abort(Struct, frozen=True):
    """Decision: exit, because joining the cluster of ``seed`` would lose local data."""

    seed: str


Decision = Serve | JoinVia | Abort


class _Seed(Struct):
    query_at_ns: int
    pauses_ns: Iterator[int] = msgspec.field(
        default_factory=lambda: backoff(_BACKOFF_NS_MIN, _BACKOFF_NS_MAX)
    )
    is_in_flight: bool = False
    is_self: bool = False
    is_caller: bool = False
    is_awaited: bool = False
    response: JoinResponse | None = None
    # For a host name that leads to this node: the response, if any, from each other address.
    siblings: Sequence[JoinResponse | None] | None = None

    @property
    def needs_query(self) -> bool:
        is_own_address = self.is_self and self.siblings is None
        return not (is_own_address or self.is_in_flight)


@dataclass(slots=True)
class Bootstrap:
    """The state of node ``me``'s search for a cluster.

    ``has_records`` means that the node stores topics, subscriptions or groups. ``must_join`` means
    that it may not bootstrap, for example because it is rejoining after a resync. An empty node waits for
    ``expected_count`` seeds, or all if there are fewer, because any of them may have restored data.
    Without ``expected_count``, it waits for as many seeds as a slot has replicas.
    """

    me: str
    seeds: Sequence[str]
    has_records: bool
    now_ns: int
    must_join: bool = False
    expected_count: int | None = 1
    process_group: str = ""
    _seed_states: dict[str, _Seed] = field(init=False)
    _probers: set[str] = field(init=False, default_factory=set)
    # The ids of the last complete sibling group, and of every partial one since.
    _reported_siblings: frozenset[str] = field(init=False, default=frozenset())
    _majority_ns: int | None = field(init=False, default=None)
    _seed_deadline_ns: int = field(init=False)
    _caller_deadline_ns: int = field(init=False)

    def __post_init__(self) -> None:
        self._caller_deadline_ns = self.now_ns + _CALLER_WAIT_NS
        self._seed_states = {seed: _Seed(self.now_ns) for seed in self.seeds}
        self._seed_deadline_ns = self.now_ns + _SEED_WAIT_NS

    @property
    def deadline_ns(self) -> int:
        """The latest time at which ``take`` must be called again if no response arrives."""
        waiting = [seed.query_at_ns for seed in self._seed_states.values() if seed.needs_query]
        if self.has_records:
            waiting.append(self._seed_deadline_ns)
        if self._majority_ns is not None:
            waiting.append(self._majority_ns + _GRACE_NS)
        if not self._other_seeds():
            waiting.append(self._caller_deadline_ns)
        later = [at_ns for at_ns in waiting if at_ns > self.now_ns]
        return min(later, default=self.now_ns + _BACKOFF_NS_MAX)

    def is_reachable(self, seed: str) -> bool:
        """Return True if the seed has responded or is this node."""
        return self._seed_states[seed].is_self or self._seed_states[seed].response is not None

    def response_of(self, seed: str) -> JoinResponse:
        """Return the latest response of a seed that has responded."""
        response = self._seed_states[seed].response
        assert response is not None, "the seed must have responded"
        return response

    @property
    def has_other_seeds(self) -> bool:
        """Whether some seed is not known to be this node."""
        return bool(self._other_seeds())

    @property
    def seed_group(self) -> frozenset[str]:
        """The ids of this node and its seeds, for a node that is not in its own seed list.

        Empty until all seeds have responded, or if one of them is this node. The lowest id
        bootstraps once every node reports the same group.
        """
        if self.must_join:
            return frozenset()
        ids = {self.me}
        for seed in self._seed_states.values():
            if seed.is_self or seed.response is None or not seed.response.members:
                return frozenset()
            ids.add(seed.response.members[0].node_id)
        return frozenset(ids)

    @property
    def sibling_group(self) -> frozenset[str]:
        """The ids of this node and of the others under its host name; empty until enough respond.

        While some address is silent, the group keeps every node that it has had, because that node
        may be about to bootstrap on the strength of an earlier report.
        """
        return self._reported_siblings if self._has_sibling_quorum() else frozenset()

    @property
    def default_count(self) -> int:
        """The number of distinct nodes among this one and its seeds, up to the replication factor.

        A seed that has not responded counts as a node, and the processes of a host count as one.
        """
        others = [seed.response for seed in self._other_seeds()]
        members = (one.members[0] for one in (*others, *self._siblings()) if one and one.members)
        nodes = {self.process_group or self.me, *(it.process_group or it.node_id for it in members)}
        return min(len(nodes) + others.count(None), REPLICAS_WANTED_COUNT)

    @property
    def waiting_node_ids(self) -> set[str]:
        """The nodes that are expected to join if this node bootstraps the cluster."""
        found = (*(seed.response for seed in self._other_seeds()), *self._siblings())
        responses = [response for response in found if response is not None]
        seeds = {member.node_id for response in responses for member in response.members}
        # A node that has data of its own never joins.
        standalone = {
            m.node_id for response in responses if response.has_records for m in response.members
        }
        return (seeds | self._probers) - standalone

    def probed_by(self, node_id: str) -> None:
        """Record that another node asked this one for a cluster to join."""
        if len(self._probers) < MEMBERS_COUNT_MAX:
            self._probers.add(node_id)

    def on_response(self, seed: str, response: JoinResponse) -> None:
        """Record a seed's response and schedule the next query."""
        if self._seed_states[seed].is_caller and not response.cluster_id:
            del self._seed_states[seed]
            # The caller may only be restarting, so wait for it again.
            self._caller_deadline_ns = self.now_ns + _CALLER_WAIT_NS
            return
        self.must_join |= bool(response.cluster_id)
        self._seed_states[seed].response = response
        self._schedule_query(seed)

    def on_failure(self, seed: str) -> None:
        """Record that a query failed or timed out."""
        if self._seed_states[seed].is_caller and not self._seed_states[seed].is_awaited:
            # The caller will retry.
            del self._seed_states[seed]
            return
        self.on_rejected(seed)

    def on_rejected(self, seed: str) -> None:
        """Record that a seed did not admit this node, and schedule a retry."""
        state = self._seed_states[seed]
        state.response, state.is_self = None, False
        self._schedule_query(seed)

    def mark_self(self, seed: str, siblings: Sequence[JoinResponse | None] | None = None) -> None:
        """Record that a seed leads to this node.

        For a host name, ``siblings`` has the response of each other address, or None where a query
        failed. The name is queried again, because it may gain addresses.
        """
        state = self._seed_states[seed]
        if not state.is_self or state.siblings:
            # The name may only now resolve to this node, for peers as well.
            self._caller_deadline_ns = self.now_ns + _CALLER_WAIT_NS
        state.is_self, state.response, state.siblings = True, None, siblings
        self._schedule_query(seed)
        if self._has_sibling_quorum():
            earlier = self._reported_siblings if None in self._siblings() else frozenset()
            self._reported_siblings = earlier | {self.me, *self._sibling_ids()}

    def add_caller(self, address: str, *, is_awaited: bool = False) -> None:
        """Treat a cluster member that contacted this node as a seed for as long as it responds.

        Pass ``is_awaited`` if no other seed leads to its cluster. Even while that member is down,
        this node then does not bootstrap, until the member reports that it has no cluster.
        """
        if len(self._seed_states) < MEMBERS_COUNT_MAX:
            seed = self._seed_states.setdefault(address, _Seed(self.now_ns, is_caller=True))
            seed.is_awaited |= is_awaited and seed.is_caller

    def tick(self, now_ns: int) -> None:
        """Advance the monotonic time."""
        self.now_ns = now_ns

    def take(self) -> tuple[list[str], Decision | None]:
        """Return the seeds to query now, and the decision once there is one.

        A seed is not returned again until the result of its query has been recorded.
        """
        decision = self._decide()
        if decision is not None:
            return [], decision
        due = [
            name
            for name, seed in self._seed_states.items()
            if seed.needs_query and seed.query_at_ns <= self.now_ns
        ]
        for name in due:
            self._seed_states[name].is_in_flight = True
        return due, None

    def _other_seeds(self) -> list[_Seed]:
        return [seed for seed in self._seed_states.values() if not (seed.is_self or seed.is_caller)]

    def _siblings(self) -> list[JoinResponse | None]:
        own = (seed for seed in self._seed_states.values() if seed.is_self)
        return [sibling for seed in own for sibling in seed.siblings or ()]

    def _sibling_ids(self) -> list[str]:
        return [one.members[0].node_id for one in self._siblings() if one and one.members]

    def _has_sibling_quorum(self) -> bool:
        """Return True if all siblings respond, or a majority that has the expected size.

        Only an explicit expected count says that a silent address need not be waited for.
        """
        ids, addresses_count = self._sibling_ids(), len(self._siblings())
        if self.must_join or not ids:
            return False
        nodes_count = len({self.me, *ids})
        is_majority = 2 * nodes_count > 1 + addresses_count
        return len(ids) == addresses_count or (
            is_majority and 1 < (self.expected_count or 1) <= nodes_count
        )

    def _schedule_query(self, name: str) -> None:
        seed = self._seed_states[name]
        seed.is_in_flight = False
        seed.query_at_ns = self.now_ns + next(seed.pauses_ns)

    def _decide(self) -> Decision | None:
        for name, seed in self._seed_states.items():
            if seed.response is not None and seed.response.cluster_id:
                if self.has_records:
                    return Abort(name)
                return JoinVia(name)
        if any(seed.is_awaited for seed in self._seed_states.values()):
            return None
        others = self._other_seeds()
        all_responded = all(seed.response is not None for seed in others)
        if self.has_records:
            is_any_slow = any(seed.is_in_flight for seed in others)
            is_over = self.now_ns >= self._seed_deadline_ns and not is_any_slow
            return Serve() if all_responded or is_over else None
        if self.must_join or any(seed.is_caller for seed in self._seed_states.values()):
            # An existing cluster knows this node.
            return None
        siblings = self._siblings()
        if siblings and not self._is_first_sibling():
            return None
        if siblings and not others:
            # The name may not list every node yet, and a missing one may have a cluster or data.
            is_complete = len(self.sibling_group | self._probers) >= (self.expected_count or 1)
            return Serve() if is_complete else None
        if not others:
            # Nothing is gained by creating a cluster that would only wait for more nodes.
            is_useful = (self.expected_count or 1) <= 1 or bool(self._probers)
            return Serve() if is_useful and self.now_ns >= self._caller_deadline_ns else None
        if any(seed.response is not None and seed.response.has_records for seed in others):
            # That seed is about to serve a cluster.
            return None
        return Serve() if self._may_bootstrap(others) else None

    def _is_first_sibling(self) -> bool:
        """Return True if this node has the lowest id under its host name, in every sibling's view."""
        responses = [one for one in self._siblings() if one is not None]
        views = [self.sibling_group, *(one.voters for one in responses)]
        if None in self._siblings():
            # Two majorities share a node, whose view then names the first node of the other majority.
            responding = {self.me, *self._sibling_ids()}
            if not all(map(responding.issuperset, views)):
                return False
        is_first = all(min(view, default=None) == self.me for view in views)
        return is_first and not any(one.has_records for one in responses)

    def _may_bootstrap(self, others: list[_Seed]) -> bool:
        """Return True if this node is first in a shared seed list and enough seeds wait for it.

        Among nodes that list each other but not themselves, the lowest id is first.
        """
        if seed_group := self.seed_group:
            responses = [seed.response for seed in others if seed.response is not None]
            return self.me == min(seed_group) and all(
                set(a.voters) == seed_group for a in responses
            )
        if not self._seed_states[min(self.seeds)].is_self:
            return False
        own = set(self.seeds)
        agreed = [
            seed
            for seed in others
            if seed.response is not None
            and (set(seed.response.seeds) == own or self.me in seed.response.voters)
        ]
        if len(agreed) == len(others):
            return True
        is_majority = 2 * (len(own) - len(others) + len(agreed)) > len(own)
        expected_count = self.expected_count or min(1 + len(others), REPLICAS_WANTED_COUNT)
        if not is_majority or 1 + len(agreed) < expected_count:
            self._majority_ns = None
        elif self._majority_ns is None:
            self._majority_ns = self.now_ns
        return self._majority_ns is not None and self.now_ns >= self._majority_ns + _GRACE_NS
