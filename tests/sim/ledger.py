"""What has to hold of subscriptions in a simulated cluster, as guarantees.md lists it.

In: each message that is given and each verdict, at the node that serves its partition; each answer. Out: nothing, or an
``AssertionError`` that names what does not hold. It never tells a node anything. A leader that was replaced and does not know it yet
gives what it has: it asks no other node. So what was answered binds the leaders of that epoch and of later ones.
"""

from base64 import urlsafe_b64decode
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from sprawl.clock import SECOND_NS
from sprawl.delivery.config import SubscriptionConfig
from sprawl.delivery.live import Live
from sprawl.delivery.part_calls import Verb
from sprawl.delivery.parts import ELSEWHERE
from sprawl.delivery.records import by_slot
from sprawl.delivery.shelf import kept_in
from sprawl.model import HOME_SLOT
from tests.sim.delivery import Delivery

if TYPE_CHECKING:
    from tests.sim.world import Message, World

WITH_HOME, WITH_NAME, IN_PARTS = range(3)
# Of a number of a message: behind all.
NONE: Final = 1 << 60


class Term(NamedTuple):
    """With whom something of a subscription lies, and the epoch of that slot."""

    stage: int
    epoch: int


@dataclass(slots=True, eq=False)
class Tenure:
    """A node has progress of a subscription in a slot, from loading it to giving it up."""

    slot: int
    end: tuple[int, int] | None = None
    """Where the slot ended when it had written what it had to, and with which epoch."""
    is_over: bool = False


@dataclass(slots=True, eq=False)
class Run:
    """One way of a subscription through a topic: from where it was made, got that topic or was sought to."""

    topic: str
    leases: "dict[Message, list[Lease]]" = field(default_factory=dict)
    acked: "set[Message]" = field(default_factory=set)
    """Some node has taken an ack of these, whether that lasted or not."""
    settled: "dict[Message, Term]" = field(default_factory=dict)
    """Of these it was answered."""
    newest: "dict[tuple[Tenure, str], Lease]" = field(default_factory=dict)
    """What was given last of a key."""
    left: Term | None = None
    """From then on at the latest a seek that was answered has it go on elsewhere."""


@dataclass(slots=True, eq=False)
class Lease:
    """One delivery."""

    message: "Message"
    offset: int
    ack_id: str
    at: Delivery
    name: str
    number: int
    config: SubscriptionConfig
    run: Run
    tenure: Tenure
    term: Term
    given_ns: int
    """By the time of the world."""
    until_ns: int
    """By the time of that node."""
    is_given_back: bool = False
    judged: Term | None = None
    """When a node last said ``ok`` to a verdict on it."""

    @property
    def node(self) -> str:
        return self.at.host.name

    def left_ns(self, at: Delivery) -> int:
        """How long it runs for a node, whose log goes by the newest time that it has seen."""
        now_ns = max(at.host.node_ns(), at.host.engine.newest_ns())
        return 0 if self.is_given_back else max(0, self.until_ns - now_ns)


@dataclass(slots=True, eq=False)
class Debt:
    """What a subscription has to give of a topic."""

    first: int = 0
    """The messages from this one on, as they were published."""
    since_ns: int = 0
    """What it gave before then does not count."""


@dataclass(slots=True, eq=False)
class Account:
    """One name of a subscription, and what became of its messages."""

    name: str
    configs: list[SubscriptionConfig]
    """All that were asked for, each another one; the last is to count."""
    made: Term | None = None
    """When it was answered that it is there; None again once somebody deletes it."""
    number: int = 0
    is_changing: bool = True
    deleted: dict[int, Term] = field(default_factory=dict)
    """When that was answered, by id."""
    debts: dict[str, Debt] = field(default_factory=dict)
    unskipped: int = 0
    """From this message on it was never told to pass over one."""
    seeks_count: int = 0
    runs: dict[tuple[int, str, int, int], Run] = field(default_factory=dict)
    """By id, topic, the configuration with which that came, and how often it was sought since."""
    acked: "dict[Message, int]" = field(default_factory=dict)
    """Some node has taken an ack of these; when the newest such delivery was."""

    @property
    def config(self) -> SubscriptionConfig:
        return self.configs[-1]

    def ack(self, run: Run, message: "Message", given_ns: int) -> None:
        """A node has taken an ack; or, where that is its ack, a consumer has got a message."""
        run.acked.add(message)
        self.acked[message] = max(given_ns, self.acked.get(message, 0))

    def run_of(self, live: Live, topic: str, ack_id: str) -> Run:
        came = self.configs.index(live.config)
        while came and topic in self.configs[came - 1].topics:
            came -= 1
        # An ack id names the id of its subscription, and one more for each seek.
        seeks = (int.from_bytes(urlsafe_b64decode(ack_id)[2:10]) - live.number) % 2**64
        assert seeks <= 1 + self.seeks_count, f"{self.name} was sought {seeks} times in {topic}"
        key = live.number, topic, came, seeks
        return self.runs.get(key) or self.runs.setdefault(key, Run(topic))


class Ledger:
    """Knows all that subscriptions ever gave and answered."""

    def __init__(self, world: "World") -> None:
        self._world: Final = world
        self.accounts: Final[dict[str, Account]] = {}
        self.leases: Final[dict[str, Lease]] = {}
        """By their ack ids."""
        # By topic and key, each with its place among all.
        self._by_key: Final[dict[tuple[str, str], list[tuple[int, Message]]]] = defaultdict(list)
        self._by_value: Final[dict[str, Message]] = {}
        # Those that are not over, by the id of their subscription, their stage and their slot.
        self._tenures: Final[dict[Delivery, dict[tuple[int, int, int], Tenure]]] = defaultdict(dict)

    @staticmethod
    def term(at: Delivery, account: Account) -> Term:
        """In which a node has the name of a subscription now."""
        table = at.host.table
        assert table is not None, "it serves by one"
        return Term(at.succession.in_slots, table.epoch(at.slot_for(account.name)))

    @staticmethod
    def _place(at: Delivery, live: Live, message: "Message") -> tuple[Term, int]:
        """In which term a node has the progress of a subscription in a partition, and the slot in which that lies."""
        stage, slot = WITH_HOME, HOME_SLOT
        if live.revision:
            stage, slot = IN_PARTS, message.slot
        elif at.succession.in_slots:
            stage, slot = WITH_NAME, live.slot
        table = at.host.table
        assert table is not None, "it serves by one"
        # Its routes name no leader of a slot that stays with it while the next epoch is settled.
        assert table.leader_id(slot) in (at.host.name, None), (
            f"{at.host.name} serves {message.topic} of {live.name}, and does not lead slot {slot}"
        )
        return Term(stage, table.epoch(slot)), slot

    # --- Subscriptions. ---

    def look_at_absence(self, at: Delivery, account: Account) -> None:
        """A node that serves its slot does not have a subscription."""
        term = self.term(at, account)
        assert account.made is None or term < account.made, (
            f"{account.name} was made at {account.made}, and {at.host.name} serves {term} without it"
        )

    def look_at_presence(self, at: Delivery, account: Account, live: Live) -> None:
        """It has one: none that was deleted, and as it was changed last."""
        term, deleted = self.term(at, account), account.deleted.get(live.number)
        assert deleted is None or term < deleted, (
            f"{account.name} was deleted at {deleted}, and {at.host.name} has it at {term}"
        )
        if not account.is_changing and account.made is not None and term >= account.made:
            assert (live.number, live.config) == (account.number, account.config), (
                f"{account.name} was put at {account.made}, and {at.host.name} has another one at {term}"
            )

    def sought(self, runs: Iterable[Run], slots: Mapping[str, int]) -> None:
        """It is answered that these runs are over."""
        tables = [host.table for host in self._world.hosts.values() if host.table is not None]
        for run in runs:
            # Who has done it is not known here; no later one than this.
            left = Term(IN_PARTS, max(table.epoch(slots[run.topic]) for table in tables))
            run.left = run.left or left

    def given_up(self, at: Delivery, slots: Collection[int]) -> None:
        """A node serves slots no more, and has written what it had to."""
        for key in [key for key in self._tenures[at] if key[2] in slots]:
            self._end(at, key)

    def divided(self, at: Delivery, live: Live) -> None:
        """A node leaves a subscription to its parts, and has written what it had to."""
        self._world.outcomes["divided"] += 1
        if (key := (live.number, WITH_NAME, live.slot)) in self._tenures[at]:
            self._end(at, key)

    def _end(self, at: Delivery, key: tuple[int, int, int]) -> None:
        tenure = self._tenures[at].pop(key)
        tenure.is_over = True
        if at.succession.in_slots:
            ((_, _, epoch, end, _, _),) = at.host.log.stands([tenure.slot])
            tenure.end = end, epoch

    # --- Messages. ---

    def expect(self, message: "Message") -> None:
        """Somebody is about to publish a message."""
        self._by_key[message.topic, message.order_key].append((len(self._by_value), message))
        self._by_value[message.value] = message

    def given(self, at: Delivery, live: Live, shown: dict[str, Any]) -> None:
        """What is given is committed, not settled, nobody else's, and the first of its key that is not."""
        host, config, account = at.host, live.config, self.accounts[live.name]
        message, ack_id = self._by_value[shown["payload"]], shown["ack_id"]
        term, slot = self._place(at, live, message)
        what = f"{host.name} gives {message} to {account.name} at {term}"
        assert message.topic in config.topics, f"{what}, which does not want it"
        run = account.run_of(live, message.topic, ack_id)
        tenure = self._tenures[at].setdefault((live.number, term.stage, slot), Tenure(slot))
        lease = self.leases[ack_id] = Lease(
            message,
            shown["offset"],
            ack_id,
            at,
            live.name,
            live.number,
            config,
            run,
            tenure,
            term,
            self._world.now_ns,
            host.node_ns() + round(config.lease_s * SECOND_NS),
        )
        self._world.oracle.look_at_delivery(host, message, lease.offset)
        settled = run.settled.get(message)
        assert settled is None or term < settled, f"{what}; its ack was answered at {settled}"
        assert run.left is None or term < run.left, f"{what}, as before the seek at {run.left}"
        for other in run.leases.get(message, ()):
            assert not (other.left_ns(at) and self._binds(other, lease)), (
                f"{what}; the lease that {other.node} gave at {other.term} has {other.left_ns(at)} ns left"
            )
        if config.order == "key" and message.order_key:
            self._look_at_order(account, lease, what)
        run.leases.setdefault(message, []).append(lease)
        self._world.outcomes["given"] += 1

    def _binds(self, known: Lease, new: Lease) -> bool:
        """Whether who gives a message again has to know of a lease: it gave that, or all is committed that the giver wrote as it let go.

        A planned move waits for that; a leader that dies, or is cut off, never gets there. No lease outlives its configuration.
        """
        if known.config != new.config:
            return False
        if not new.config.consumers_settle:
            # Its leases are not written.
            return known.tenure is new.tenure and len(self.accounts[new.name].configs) == 1
        if known.tenure is new.tenure:
            return True
        if known.tenure.end is None or new.term <= known.term:
            return False
        return self._world.oracle.has_committed(known.tenure.slot, *known.tenure.end)

    def _look_at_order(self, account: Account, lease: Lease, what: str) -> None:
        message, run = lease.message, lease.run
        for other in self._before(account, lease):
            assert other in run.acked, f"{what}, and nobody has acked {other} of its key"
        # An ack that was cut has its message given again: by another leader, which begins there.
        place = lease.tenure, message.order_key
        before = run.newest.get(place, lease)
        assert before.offset <= lease.offset, f"{what}, after {before.message} of its key"
        run.newest[place] = lease

    def _before(self, account: Account, lease: Lease) -> list["Message"]:
        """Messages that have to be settled before this one is given: those of its key that are committed before it, unless their ack was answered."""
        run, oracle = lease.run, self._world.oracle
        is_as_made = len(account.configs) == 1 and not account.seeks_count

        def was_given(one: "Message") -> bool:
            # A change that was cut may have had it begin earlier.
            given = run.leases.get(one, ())
            return any(is_as_made or each.tenure is lease.tenure for each in given)

        return [
            one
            for number, one in self._by_key[run.topic, lease.message.order_key]
            if one not in run.settled and (number >= account.unskipped or was_given(one))
            if any(offset < lease.offset for offset in oracle.offsets(one))
        ]

    def judged(
        self, at: Delivery, live: Live, verb: Verb, ack_ids: Sequence[str], outcome: list[str]
    ) -> None:
        """A node has taken a verdict, as far as it serves its partitions."""
        account = self.accounts[live.name]
        for ack_id, result in zip(ack_ids, outcome, strict=True):
            lease = self.leases[ack_id]
            message = lease.message
            # It was deleted; or a leader that was replaced has made one of this name, too, and that was cut.
            known = ("ok", "stale", ELSEWHERE) if lease.number == live.number else ("foreign",)
            assert result in known, f"the id of {message} is {result} to {account.name}"
            if result != "ok":
                continue
            lease.judged, _ = self._place(at, live, message)
            # One from before its topic was taken away and added again counts there, given since or not.
            run = account.run_of(live, message.topic, ack_id)
            if verb == "nack":
                # Two leaders may have given it as the same attempt.
                for each in run.leases.get(message, ()):
                    each.is_given_back = True
            else:
                account.ack(
                    run, message, lease.given_ns if run is lease.run else self._world.now_ns
                )

    def answered(self, verb: Verb, leases: list[Lease], outcome: list[str]) -> None:
        """It is answered that verdicts count."""
        for lease, result in zip(leases, outcome, strict=True):
            message, settled = lease.message, lease.run.settled
            assert result != ELSEWHERE, f"a consumer is told that {message} lies elsewhere"
            if result == "ok":
                assert lease.judged is not None, f"nobody has taken the {verb} of {message}"
                if verb == "ack":
                    self._world.outcomes["settled"] += message not in settled
                    settled.setdefault(message, lease.judged)

    # --- The end. ---

    def left(self) -> str:
        """What is still to be done once all is healed; nothing when all is served, settled and answered."""
        holders = [host.delivery for host in self._world.holders() if host.delivery is not None]
        for account in self.accounts.values():
            if left := self._left_of(account, holders):
                return f"{account.name} {left}"
        for at in holders:
            listed = [one.name for one in at.all.page("", len(self.accounts) + 1, "")[0]]
            if listed != sorted(self.accounts):
                return f"{at.host.name} lists {listed}"
            if at.waits_for_commit:
                return f"{at.host.name} owes an answer"
        return ""

    def _left_of(self, account: Account, holders: list[Delivery]) -> str:
        heads = [at.all.get(account.name) for at in holders if account.name in at.all]
        if account.is_changing or len(heads) != 1:
            return f"was made at {account.made}, and {len(heads)} nodes serve it"
        for topic, debt in account.debts.items():
            for message in self._world.messages[debt.first :]:
                is_owed = message.topic == topic and message.offset is not None
                if (
                    is_owed
                    and not message.is_lost
                    and account.acked.get(message, -1) < debt.since_ns
                ):
                    nodes = [one.node for one in self.leases.values() if one.message is message]
                    return f"has no ack of {message}, which was given by {nodes}"
        for at in holders:
            if at.all.can_divide and not heads[0].revision:
                return "is not in parts"
            for live in at.all.lives:
                if live.name == account.name and live.number != account.number:
                    return f"has a part at {at.host.name} from before it was deleted"
            live = at.all.find(account.number)
            if live and (backlog := live.native.backlog(0, live.native.partitions_count)):
                return f"has {backlog} messages at {at.host.name} that are not settled"
            holder = at.holder(account.number)
            if (
                holder is not None
            ) != account.config.hold_retention and at.host.replicator.context.is_active:
                return f"holds retention at {at.host.name} otherwise than it is to"
            if holder and (backlog := holder.backlog(0, holder.partitions_count)):
                return f"holds {backlog} messages at {at.host.name} that are settled"
        return ""

    def check_end(self) -> None:
        """Nothing that was given has been cut since, and progress lies with its partition."""
        host = self._world.holders()[0]
        stored = host.disk.messages().values()
        offsets = {value: offset for of_topic in stored for value, offset in of_topic.items()}
        for lease in self.leases.values():
            assert offsets.get(lease.message.value) == lease.offset, (
                f"{lease.node} gave {lease.message} at offset {lease.offset}, where it is not"
            )
        assert host.delivery is not None
        own, _ = by_slot(host.delivery.records())
        lying = {(one.number, slot) for slot, of in own.items() for one in kept_in(slot, of)}
        for account in self.accounts.values():
            for (number, topic, *_), run in account.runs.items():
                for message, term in run.settled.items():
                    is_part = number == account.number and term.stage == IN_PARTS
                    assert not is_part or (number, message.slot) in lying, (
                        f"{account.name} has no progress in the slot of {topic}"
                    )
