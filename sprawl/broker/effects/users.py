"""The effects of revoking, restricting and rotating a user. Only admins see them."""

import asyncio
import math
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Final, NamedTuple

from sprawl.broker.effects.model import Effects, Subject
from sprawl.broker.services import BrokerServices
from sprawl.broker.transactions.access import may_use_transactions
from sprawl.delivery.registry import SubscriptionInfo
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.errors import Unavailable
from sprawl.security import rights
from sprawl.security.acls import AclSet
from sprawl.security.principal import Principal, with_acls
from sprawl.security.users import UserRecord
from sprawl.system.clock import SECOND_NS, rfc3339
from sprawl.util.units import approximate_duration

_PAGE_SIZE: Final = 500
_PAGES_MAX: Final = 20
_NAMES_MAX: Final = 10


class _Restriction(NamedTuple):
    """A user's rights before a change and afterwards. ``when`` is empty or names an expiry."""

    before: Principal
    after: Principal
    when: str


async def preview_user_change(
    broker: BrokerServices, caller: Principal | None, old: UserRecord, new: UserRecord
) -> Effects:
    """Return the effects of replacing a user's record. It also works after the change."""
    effects, now_s = Effects(subject=user_identity(old)), broker.view.now_ns() / SECOND_NS
    if not old.has_credential or (old.expires_at_s or math.inf) <= now_s:
        return effects
    _add_secret_effects(old, new, now_s, effects)
    before, after, when = _principal(broker, old), _principal(broker, new), ""
    changes = [] if _only_gains(before, after) else [_Restriction(before, after, when)]
    if (expires_at_s := new.expires_at_s) and expires_at_s < (old.expires_at_s or math.inf):
        if expires_at_s > now_s:
            left = approximate_duration(expires_at_s - now_s)
            when = f" at {rfc3339(expires_at_s * SECOND_NS)} (in {left})"
        changes.append(_Restriction(after, rights.ANONYMOUS, when))
    is_limited = after.subscriptions and not (before.subscriptions or after.admin)
    if is_limited and rights.may_read_any(before):
        subject, shown = Subject("user", old.name), after.subscriptions[:_NAMES_MAX]
        names = " ".join(shown) + " and more" * (shown != after.subscriptions)
        text = f"{subject} could use any subscription or group name and is now limited to: {names}"
        effects.add(subject.effect("stop", text))
    if caller is not None and caller.name == old.name and changes and before.admin:
        subject = Subject("user", old.name)
        text = (
            f"{subject} is your own credential: you lose the admin right{changes[0].when}, "
            "and only another admin can then restore it"
        )
        effects.add(subject.effect("stop", text))
    for change in changes:
        await _add_schedule_effects(broker, change, effects)
        await _add_subscription_effects(broker, change, effects)
        if not change.when:
            await _add_transaction_effects(broker, change, effects)
    return effects


def user_identity(record: UserRecord) -> object:
    """Return what distinguishes a user from another one of the same name: its current secret."""
    return record.sha256, record.verifiers


async def created_subscriptions(delivery: Subscriptions, user: Principal) -> list[str]:
    """Return the subscriptions that a user without a list of names has created and may consume."""
    if user.admin or user.subscriptions:
        return []
    return [one.name async for one in _own_subscriptions(delivery, user)]


def _principal(broker: BrokerServices, record: UserRecord) -> Principal:
    if record == UserRecord(record.name):
        return rights.ANONYMOUS
    assert broker.authenticator is not None
    principal = replace(record.principal(), policy=broker.authenticator.policy)
    return with_acls(principal, AclSet(record.acls), broker.authenticator.shared_acls)


def _only_gains(before: Principal, after: Principal) -> bool:
    return after.admin or (after.includes_rights(before) and after.acls == before.acls)


def _add_secret_effects(old: UserRecord, new: UserRecord, now_s: float, effects: Effects) -> None:
    """Add the secrets that a rotation invalidates at once."""
    if not (new.sha256 or new.verifiers) or (new.sha256, new.verifiers) == (
        old.sha256,
        old.verifiers,
    ):
        return
    subject = Subject("user", old.name)
    if new.previous is None or new.previous.expires_at_s <= now_s:
        text = f"clients that use the current secret of {subject} are disconnected now"
        effects.add(subject.effect("stop", text))
    if old.previous is not None and old.previous.expires_at_s > now_s:
        text = f"clients that use the secret before the last rotation of {subject} are disconnected now"
        effects.add(subject.effect("stop", text))


async def _add_schedule_effects(
    broker: BrokerServices, change: _Restriction, effects: Effects
) -> None:
    async with effects.computing("schedule", "schedules"):
        for one in await broker.admin.schedules.find(author=change.before.name):
            topic, subject = one.config.topic, Subject("schedule", one.name)
            if rights.may_publish(change.before, topic) and not rights.may_publish(
                change.after, topic
            ):
                text = f"{subject} stops publishing to topic {topic}{change.when}"
                effects.add(subject.effect("stop", text))


async def _add_subscription_effects(
    broker: BrokerServices, change: _Restriction, effects: Effects
) -> None:
    """Add the subscriptions that the user created or was granted. A webhook needs no credential."""
    before = change.before
    if not (before.admin or rights.may_read_any(before)):
        return
    async with effects.computing("subscription", "subscriptions"):
        async for one in _own_subscriptions(broker.delivery, before):
            use = one.name, one.config.topics
            loses_access = rights.may_consume(before, *use) > rights.may_consume(change.after, *use)
            if loses_access and one.config.push is None:
                subject = Subject("subscription", one.name)
                text = (
                    f"{subject} stops for the consumers that log in as {before.name}{change.when}"
                )
                effects.add(subject.effect("stop", text))


async def _own_subscriptions(
    delivery: Subscriptions, user: Principal
) -> AsyncIterator[SubscriptionInfo]:
    """Yield them from a bounded number of pages. Raises Unavailable if there are more."""
    # A user with granted names can use no others.
    granted = () if user.admin else user.subscriptions
    prefixes = sorted({one.partition("*")[0] for one in granted} or {""})
    pages_left, previous = _PAGES_MAX + len(prefixes), None
    for prefix in prefixes:
        if previous is not None and prefix.startswith(previous):
            continue
        previous, token = prefix, ""
        while pages_left:
            pages_left -= 1
            page, next_token = delivery.page(prefix, _PAGE_SIZE, token)
            for one in page:
                live = delivery.table.by_name.get(one.name)
                if granted or user.name == (one.creator if live is None else live.creator):
                    yield one
            if next_token is None:
                break
            token = next_token
            await asyncio.sleep(0)
        else:
            raise Unavailable("there are too many subscriptions")


async def _add_transaction_effects(
    broker: BrokerServices, change: _Restriction, effects: Effects
) -> None:
    if not may_use_transactions(change.before):
        return
    async with effects.computing("transaction", "open transactions"):
        found, unreachable = await broker.producers.transactions.list_open()
        for one in found:
            may_continue = may_use_transactions(change.after) and all(
                rights.may_publish(change.after, topic) for topic, _ in one.partitions
            )
            if one.owner == change.before.name and one.state == "Ongoing" and not may_continue:
                subject = Subject("transaction", one.transactional_id)
                text = f"{subject} is aborted and its messages are discarded"
                effects.add(subject.effect("delete", text))
        if unreachable:
            raise Unavailable("a transaction coordinator does not respond")
