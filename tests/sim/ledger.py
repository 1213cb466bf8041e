"""What has to hold of subscriptions in a simulated cluster, as guarantees.md lists it.

In: each message that is given, each verdict, each answer. Out: nothing, or an ``AssertionError`` that names what does not hold. It
never tells a node anything. A leader that was replaced and does not know it yet gives what it has: a pull asks no other node. So what
was answered binds the leaders of that epoch and of later ones.
"""

from collections import defaultdict
from dataclasses import dataclass, field
from itertools import chain
from typing import TYPE_CHECKING, Any, Final

from sprawl.clock import SECOND_NS
from sprawl.delivery.config import SubscriptionConfig
from sprawl.delivery.live import Live
from sprawl.delivery.subscriptions import Verb
from tests.sim.delivery import Delivery

if TYPE_CHECKING:
    from tests.sim.world import Message, World

Term = tuple[bool, int]
"""Whether a subscription lies in the slot of its name, and the epoch of the slot that it lies in."""


@dataclass(slots=True, eq=False)
class Lease:
    """One delivery."""

    message: "Message"
    offset: int
    ack_id: str
    node: str
    live: Live
    """The subscription as that node had it, from loading it to giving it up."""
    term: Term
    until_ns: int
    """By the time of that node."""
    is_given_back: bool = False


@dataclass(slots=True, eq=False)
class Account:
    """One subscription, and what became of its messages."""

    name: str
    config: SubscriptionConfig
    made: Term | None = None
    """When it was answered that it is there."""
    first: int = 0
    """It has to give the messages of its topics from this one on, as they were published."""
    leases: "dict[Message, list[Lease]]" = field(default_factory=dict)
    acked: "set[Message]" = field(default_factory=set)
    """Some node has taken an ack of these, whether that lasted or not."""
    settled: "dict[Message, Term]" = field(default_factory=dict)
    """Of these it was answered."""
    newest: dict[tuple[Live, str, str], Lease] = field(default_factory=dict)
    """What was given last of a topic and a key."""


class Ledger:
    """Knows all that subscriptions ever gave and answered."""

    def __init__(self, world: "World") -> None:
        self._world: Final = world
        self.accounts: Final[dict[str, Account]] = {}
        # By topic and key, each with its place among all.
        self._by_key: Final[dict[tuple[str, str], list[tuple[int, Message]]]] = defaultdict(list)
        self._by_value: Final[dict[str, Message]] = {}
        # Where its slot ended when a node gave a subscription up, and with which epoch.
        self._ends: Final[dict[Live, tuple[int, int]]] = {}

    @staticmethod
    def term(at: Delivery, account: Account) -> Term:
        """In which a node serves a subscription now."""
        table = at.host.table
        assert table is not None, "it serves by one"
        return at.succession.in_slots, table.epoch(at.slot_for(account.name))

    # --- Subscriptions. ---

    def made(self, account: Account, term: Term) -> None:
        """It is answered that a subscription is there."""
        account.made = term
        if account.config.start == "latest":
            account.first = len(self._world.messages)

    def look_at_absence(self, at: Delivery, account: Account) -> None:
        """A node that serves its slot does not have a subscription."""
        term = self.term(at, account)
        assert account.made is None or term < account.made, (
            f"{account.name} was made at {account.made}, and {at.host.name} serves {term} without it"
        )

    def given_up(self, at: Delivery, live: Live) -> None:
        """A node serves a subscription no more, and has written what it had to."""
        if at.succession.in_slots:
            ((_, _, epoch, end, _, _),) = at.host.log.stands([live.slot])
            self._ends[live] = end, epoch

    # --- Messages. ---

    def expect(self, message: "Message") -> None:
        """Somebody is about to publish a message."""
        self._by_key[message.topic, message.order_key].append((len(self._by_value), message))
        self._by_value[message.value] = message

    def given(self, at: Delivery, live: Live, account: Account, shown: dict[str, Any]) -> Lease:
        """What is given is committed, not settled, nobody else's, and the first of its key that is not."""
        host, config = at.host, account.config
        message = self._by_value[shown["payload"]]
        until_ns = host.node_ns() + round(config.lease_s * SECOND_NS)
        term = self.term(at, account)
        lease = Lease(message, shown["offset"], shown["ack_id"], host.name, live, term, until_ns)
        what = f"{host.name} gives {message} to {account.name} at {term}"
        assert message.topic in config.topics, f"{what}, which does not want it"
        self._world.oracle.look_at_delivery(host, message, lease.offset)
        settled = account.settled.get(message)
        assert settled is None or term < settled, f"{what}; its ack was answered at {settled}"
        # The log goes by the newest time that it has seen.
        now_ns = max(host.node_ns(), host.engine.newest_ns())
        for other in account.leases.get(message, ()):
            is_running = now_ns < other.until_ns and not other.is_given_back
            assert not (is_running and self._binds(other, lease)), (
                f"{what}; the lease that {other.node} gave at {other.term} has {other.until_ns - now_ns} ns left"
            )
        if config.order == "key" and message.order_key:
            self._look_at_order(account, lease, what)
        account.leases.setdefault(message, []).append(lease)
        self._world.outcomes["given"] += 1
        return lease

    def _binds(self, known: Lease, new: Lease) -> bool:
        """Whether who gives a message again has to know of a lease: it gave that, or all is committed that the giver wrote as it let go.

        A planned move waits for that; a leader that dies, or is cut off, never gets there.
        """
        if known.live is new.live:
            return True
        end = self._ends.get(known.live)
        if end is None or new.term <= known.term:
            return False
        return self._world.oracle.has_committed(known.live.slot, *end)

    def _look_at_order(self, account: Account, lease: Lease, what: str) -> None:
        message = lease.message
        for other in self._before(account, lease):
            assert other in account.acked, f"{what}, and nobody has acked {other} of its key"
        # An ack that was cut has its message given again: by another leader, which begins there.
        place = lease.live, message.topic, message.order_key
        before = account.newest.get(place, lease)
        assert before.offset <= lease.offset, f"{what}, after {before.message} of its key"
        account.newest[place] = lease

    def _before(self, account: Account, lease: Lease) -> list["Message"]:
        """Messages that have to be settled before this one is given: those of its key that are committed before it, unless their ack was answered."""
        topic, key = lease.message.topic, lease.message.order_key
        if account.config.order != "key" or not key:
            return []
        oracle = self._world.oracle

        def was_given(one: "Message") -> bool:
            # One of this name whose making was cut may have begun earlier.
            return any(
                each.live.number == lease.live.number for each in account.leases.get(one, ())
            )

        return [
            one
            for number, one in self._by_key[topic, key]
            if one not in account.settled and (number >= account.first or was_given(one))
            if any(offset < lease.offset for offset in oracle.offsets(one))
        ]

    def _owed(self, account: Account) -> list["Message"]:
        """What was acknowledged, and the subscription has to give."""
        return [
            message
            for message in self._world.messages[account.first :]
            if message.topic in account.config.topics
            if message.offset is not None and not message.is_lost
        ]

    def judged(
        self, live: Live, account: Account, verb: Verb, leases: list[Lease], outcome: list[str]
    ) -> list["Message"]:
        """A node has taken a verdict; gives the messages that it settles."""
        acked = []
        for lease, result in zip(leases, outcome, strict=True):
            # A leader that was replaced may have made one of this name, too, and that was cut.
            known = ("ok", "stale") if lease.live.number == live.number else ("foreign",)
            assert result in known, f"the id of {lease.message} is {result} to {account.name}"
            if verb == "nack" and result == "ok":
                # Two leaders may have given it as the same attempt.
                for each in account.leases[lease.message]:
                    each.is_given_back = True
            elif result == "ok":
                acked.append(lease.message)
        account.acked.update(acked)
        return acked

    def answered(self, account: Account, messages: list["Message"], term: Term) -> None:
        """It is answered that acks count."""
        for message in messages:
            self._world.outcomes["settled"] += message not in account.settled
            account.settled.setdefault(message, term)

    # --- The end. ---

    def left(self) -> str:
        """What is still to be done once all is healed; nothing when all is served, settled and answered."""
        holders = [host.delivery for host in self._world.holders() if host.delivery is not None]
        for name, account in self.accounts.items():
            serving = [at.all.get(name) for at in holders if name in at.all]
            if account.made is None or len(serving) != 1:
                return f"{name} was made at {account.made}, and {len(serving)} nodes serve it"
            for message in self._owed(account):
                if message not in account.acked:
                    nodes = [lease.node for lease in account.leases.get(message, ())]
                    return f"{name} has no ack of {message}, which was given by {nodes}"
            native = serving[0].native
            if backlog := native.backlog(0, native.partitions_count):
                return f"{name} has {backlog} messages that are not settled"
        for at in holders:
            listed = [one.name for one in at.all.page("", len(self.accounts) + 1, "")[0]]
            if listed != sorted(self.accounts):
                return f"{at.host.name} lists {listed}"
            if at.waits_for_commit:
                return f"{at.host.name} owes an answer"
        return ""

    def check_end(self) -> None:
        """Nothing that was given has been cut since."""
        stored = self._world.holders()[0].disk.messages().values()
        offsets = {value: offset for of_topic in stored for value, offset in of_topic.items()}
        for account in self.accounts.values():
            for lease in chain.from_iterable(account.leases.values()):
                assert offsets.get(lease.message.value) == lease.offset, (
                    f"{lease.node} gave {lease.message} to {account.name} at offset {lease.offset}, where it is not"
                )
