"""The effects of a change, and the time limit for computing them."""

import asyncio
import logging
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import asynccontextmanager
from typing import Final, Literal, Self

from msgspec import Struct

from sprawl.broker.operations.requests.previews import Bounds
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.subscriptions.positions import PartitionOffsets
from sprawl.errors import SprawlError

EffectKind = Literal["delete", "skip", "redeliver", "stop", "unknown"]
Resource = Literal[
    "topic",
    "subscription",
    "webhook",
    "consumer_group",
    "schedule",
    "job_batch",
    "transaction",
    "user",
    "node",
    "cluster",
]

TIMEOUT_S: Final = 3.0
"""The longest time by which a preview delays its change."""
EFFECTS_LISTED_MAX: Final = 100

_log: Final = logging.getLogger(__name__)


class Effect(Struct, frozen=True):
    """One consequence of a change.

    Attributes:
        text: A sentence for people. It has no comma, because ``Sprawl-Warning`` is a
            comma-separated list.
        name: The name of the resource, or None if the caller may not see it.
        messages: The number of affected messages, or None if it is unknown or does not apply.
            ``text`` says "up to" if it is an upper bound.
    """

    kind: EffectKind
    resource: Resource
    text: str
    name: str | None = None
    messages: int | None = None


class Count(Struct, frozen=True):
    """A number of things, which is false if it is 0. Unless it is exact, it is an upper bound."""

    value: int
    is_exact: bool = True

    @classmethod
    def within(cls, bounds: Bounds) -> Self:
        """Return the count that is known to be within ``bounds``."""
        return cls(bounds.most, bounds.is_exact)

    def __bool__(self) -> bool:
        return self.value > 0

    def of(self, noun: str) -> str:
        """Format the count with its unit.

        >>> Count(1).of("message"), Count(85, is_exact=False).of("unread message")
        ('1 message', 'up to 85 unread messages')
        """
        return f"{'' if self.is_exact else 'up to '}{self.value} {noun}{'s' * (self.value != 1)}"


class Subject(Struct, frozen=True):
    """The resource that an effect concerns. ``name`` is None if the caller may not see it."""

    resource: Resource
    name: str | None

    def __str__(self) -> str:
        noun = self.resource.replace("_", " ")
        return f"a {noun}" if self.name is None else f"{noun} {self.name}"

    def effect(self, kind: EffectKind, text: str, count: Count | None = None) -> Effect:
        """Return an effect on this resource."""
        return Effect(kind, self.resource, text, self.name, None if count is None else count.value)


def subscription_subject(name: str | None, config: SubscriptionConfig) -> Subject:
    """Return a subscription as the subject of an effect."""
    return Subject("subscription" if config.push is None else "webhook", name)


class Effects:
    """The effects of one change. It is empty only if the change is known to have none.

    Attributes:
        subject: Distinguishes the changed resource from another one of the same name.
        offsets: The offsets up to which the effects were counted, if the change can stop there.
        checked: The effects that must not grow between a preview and its confirmed change.
    """

    def __init__(self, effects: Iterable[Effect] = (), *, subject: object = None) -> None:
        self.subject = subject
        self.offsets: PartitionOffsets | None = None
        self._effects: Final = list(effects)
        self.checked: Final = list(self._effects)
        self._deadline: float | None = None

    def __iter__(self) -> Iterator[Effect]:
        """Yield the first ``EFFECTS_LISTED_MAX`` effects, and one that counts the others."""
        yield from self._effects[:EFFECTS_LISTED_MAX]
        if omitted := self._effects[EFFECTS_LISTED_MAX:]:
            yield Effect("unknown", omitted[0].resource, f"effects not listed: {len(omitted)}")

    def __bool__(self) -> bool:
        return bool(self._effects)

    @property
    def texts(self) -> list[str]:
        """The text of each effect."""
        return [one.text for one in self]

    def add(self, *effects: Effect) -> None:
        """Append effects."""
        self._effects.extend(effects)
        self.checked.extend(effects)

    def add_transient(self, *effects: Effect) -> None:
        """Append effects that lose nothing and vary with every pull. A confirmation ignores them."""
        self._effects.extend(effects)

    def add_implied(self, effect: Effect) -> None:
        """Make a confirmation cover an effect that is not listed, because another has its figure."""
        self.checked.append(effect)

    def extend(self, other: Effects) -> None:
        """Append the effects of another preview."""
        self._effects.extend(other._effects)
        self.checked.extend(other.checked)

    def add_unknown(self, resource: Resource, subject: str, name: str | None = None) -> None:
        """Report once that the effect on ``subject``, a noun phrase, could not be computed."""
        effect = Effect("unknown", resource, f"the effect on {subject} is unknown", name)
        if effect not in self._effects:
            self.add(effect)

    @asynccontextmanager
    async def computing(
        self,
        resource: Resource,
        subject: str,
        name: str | None = None,
        raises: tuple[type[SprawlError], ...] = (),
    ) -> AsyncIterator[None]:
        """Run a block that adds effects, and call ``add_unknown`` if it fails or times out.

        All blocks share one deadline. Only the errors in ``raises`` propagate, because the change
        may be the way out of a full disk or a leaked credential.
        """
        if self._deadline is None:
            self._deadline = asyncio.get_running_loop().time() + TIMEOUT_S
        try:
            async with asyncio.timeout_at(self._deadline):
                yield
        except raises:
            raise
        except SprawlError, TimeoutError:
            self.add_unknown(resource, subject, name)
        except Exception:  # noqa: BLE001 - a bug in a preview must not block the change
            _log.exception("computing the effect on %s failed", subject)
            self.add_unknown(resource, subject, name)
