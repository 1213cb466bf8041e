"""What a subscription is: its topics, and how messages are given, given again, and given up.

In: checked members of a request, or a record of the log. Out: ``SubscriptionConfig``. Invariant: two that are
equal make the same subscription; what ``document`` shows, ``read_config`` takes.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass, fields
from typing import Any, Final, Literal, cast

from sprawl._native import valid_pattern
from sprawl.clock import SECOND_NS
from sprawl.errors import InvalidRequest
from sprawl.limits import PUSH_ANSWER_S_MAX, TOPIC_BYTES_MAX

DEAD_LETTER_SUFFIX: Final = ".dead"


@dataclass(frozen=True, slots=True, kw_only=True)
class PushConfig:
    """Where messages are pushed to: ``secret_ref`` names what signs them, ``headers`` go with each."""

    url: str
    secret_ref: str = ""
    headers: tuple[tuple[str, str], ...] = ()

    def document(self) -> dict[str, object]:
        """Its members as a request has them."""
        return {"url": self.url, "secret_ref": self.secret_ref, "headers": dict(self.headers)}


@dataclass(frozen=True, slots=True, kw_only=True)
class SubscriptionConfig:
    """A subscription as its owner wants it; times in seconds.

    ``start``: where it begins in topics that exist when it is made, as ``from`` of a read. ``ack``: who
    settles a message: its consumer (``explicit``), or the node, once the message was sent (``auto``) or
    before (``none``: it is never given twice). ``retry``: how
    long a message waits after its first, second, … nack; the last step counts for all later ones.
    ``max_attempts`` 0: no bound. ``idle_expiry_s``: without a consumer for so long it is deleted; 0: never. ``headers``: only messages that have all of these.
    ``push``: an endpoint is its only consumer, and has ``lease_s`` to answer.
    ``on_full``: what happens at ``max_in_flight`` and to consumers that stall (docs/design/delivery.md, The bound).
    ``hold_retention``: what is not settled stays, whatever the retention of its topic says.
    """

    topics: tuple[str, ...]
    start: str = "latest"
    ack: Literal["explicit", "auto", "none"] = "explicit"
    lease_s: float = 30
    max_in_flight: int = 1_000
    retry: tuple[float, ...] = (1, 5, 30, 120)
    max_attempts: int = 10
    dead_letter: str = ""
    order: Literal["key", "none"] = "key"
    idle_expiry_s: float = 0
    headers: tuple[tuple[str, str], ...] = ()
    push: PushConfig | None = None
    on_full: Literal["block", "drop_oldest", "disconnect"] = "block"
    hold_retention: bool = False

    @property
    def consumers_settle(self) -> bool:
        """Whether consumers say themselves what became of a message: only their leases outlive a leader."""
        return self.ack == "explicit" and self.push is None

    @property
    def retry_ns(self) -> list[int]:
        """The retry schedule in nanoseconds."""
        return [int(step * SECOND_NS) for step in self.retry]

    def document(self) -> dict[str, object]:
        """Its members as a request has them."""
        return {
            "topics": list(self.topics),
            "from": self.start,
            "ack": self.ack,
            "lease_s": self.lease_s,
            "max_in_flight": self.max_in_flight,
            "retry": list(self.retry),
            "max_attempts": self.max_attempts,
            "dead_letter": self.dead_letter,
            "order": self.order,
            "idle_expiry_s": self.idle_expiry_s,
            "filter": {"headers": dict(self.headers)},
            **({} if self.push is None else {"push": self.push.document()}),
            "on_full": self.on_full,
            "hold_retention": self.hold_retention,
        }


_NAME: Final = re.compile(r"[A-Za-z0-9_~-]+(?:\.[A-Za-z0-9_~-]+)*", re.ASCII)
_MEMBERS: Final = {field.name for field in fields(SubscriptionConfig)}


def check_name(name: str) -> None:
    """Raises InvalidRequest unless a subscription may be called so: as a topic, so that one can be named after it."""
    length_max = TOPIC_BYTES_MAX - len(DEAD_LETTER_SUFFIX)
    if len(name) > length_max or _NAME.fullmatch(name) is None:
        raise InvalidRequest(
            f"subscription name {name[:64]!r} must be tokens of A-Z a-z 0-9 _ ~ - joined by dots, "
            f"of at most {length_max} characters",
            code="invalid_parameter",
        )


def read_config(name: str, members: Mapping[str, object]) -> SubscriptionConfig:
    """The configuration that these members ask for; dead letters go to ``{name}.dead`` unless it says where.

    Types and bounds were checked. Raises InvalidRequest for no topic, for a pattern that is none, and for what a
    push cannot be.
    """
    given = dict(members)
    topics = tuple(dict.fromkeys(cast("list[str]", given.pop("topics", []))))
    if not topics:
        raise InvalidRequest(
            "a subscription needs topics", code="missing_member", location="/topics"
        )
    for number, topic in enumerate(topics):
        if not valid_pattern(topic):
            raise InvalidRequest(
                f"topic {topic[:80]!r} is not tokens joined by '.', with * for one token and > last for the rest",
                code="invalid_topic",
                location=f"/topics/{number}",
            )
    headers = cast("dict[str, dict[str, str]]", given.pop("filter", {})).get("headers", {})
    if "from" in given:
        given["start"] = given.pop("from")
    if "retry" in given:
        given["retry"] = tuple(cast("list[float]", given["retry"]))
    if "push" in given:
        given["push"] = _read_push(given)
    given.setdefault("dead_letter", name + DEAD_LETTER_SUFFIX)
    assert given.keys() <= _MEMBERS, f"unchecked members {given.keys() - _MEMBERS}"
    return SubscriptionConfig(topics=topics, headers=tuple(sorted(headers.items())), **given)  # type: ignore[arg-type]


def _read_push(given: Mapping[str, object]) -> PushConfig:
    members = cast("dict[str, Any]", given["push"])
    if "url" not in members:
        raise InvalidRequest("a push needs a url", code="missing_member", location="/push/url")
    for name, only, why in (
        ("ack", "explicit", "the answer of an endpoint is its ack"),
        ("idle_expiry_s", 0, "an endpoint is a consumer that never goes"),
    ):
        if given.get(name, only) != only:
            raise InvalidRequest(
                f"{name} of a subscription with push can only be {only}: {why}",
                code="invalid_member",
                location=f"/{name}",
            )
    lease_s = cast("float", given.get("lease_s", 0))
    if lease_s > PUSH_ANSWER_S_MAX:
        raise InvalidRequest(
            f"an endpoint has {PUSH_ANSWER_S_MAX} s at most to answer, not lease_s {lease_s:g}",
            code="invalid_member",
            location="/lease_s",
        )
    headers = tuple(sorted(members.get("headers", {}).items()))
    return PushConfig(**{**members, "headers": headers})
