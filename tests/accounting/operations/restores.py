"""Restore a backup or the bucket on a new node, check that node, and continue with it."""

from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from typing import Any

from tests.accounting import backups
from tests.accounting.context import Context, NotApplicable
from tests.accounting.convergence import Checker, converge
from tests.accounting.model import Message, Model
from tests.accounting.operations.jobs import settle
from tests.accounting.operations.nodes import require_all_nodes
from tests.accounting.operations.publishing import publish, resend
from tests.accounting.operations.registry import Needs, Uses, operation
from tests.accounting.operations.retention import lower_retention
from tests.accounting.operations.steps import store_steps
from tests.accounting.operations.subscriptions import seek
from tests.accounting.recovery_points import check_recovery_point
from tests.accounting.visible_state import VisibleState, differences, read_visible_state
from tests.support.nodes.process import NodeProcess


@operation(1, Uses.ALONE)
def back_up(context: Context) -> None:
    require_all_nodes(context)
    _check_restore(context, backups.restore_backup, is_from_bucket=False)


@operation(1, Uses.ALONE, Needs.BUCKET)
def restore_bucket(context: Context) -> None:
    require_all_nodes(context)
    if not context.deployment.has_bucket:
        raise NotApplicable
    _check_restore(context, backups.restore_bucket, is_from_bucket=True)


@operation(1, Uses.ALONE, in_rollback_test=False)
def restore_earlier_backup(context: Context) -> None:
    """Restore the last backup, which lacks whatever has happened since."""
    _check_rehearsal(context, backups.rehearse_last_backup)


@operation(2, Uses.ALONE, Needs.BUCKET, in_rollback_test=False)
def restore_bucket_as_it_is(context: Context) -> None:
    """Restore the bucket without waiting for uploads, and sometimes without one of its segments."""
    if not context.deployment.has_bucket:
        raise NotApplicable
    _check_rehearsal(context, backups.rehearse_bucket)


def _check_rehearsal(
    context: Context, rehearse: Callable[[Context], tuple[NodeProcess, dict[str, Any]]]
) -> None:
    node, report = rehearse(context)
    context.log(f"the recovery point is {report['recovery_point']}")
    node.start()
    check_recovery_point(context, node, report)
    node.kill()


def _check_restore(
    context: Context, restore: Callable[[Context], NodeProcess], *, is_from_bucket: bool
) -> None:
    """Start a restored node, and check it against a copy of each user's model."""
    sources = context, *context.neighbors
    states = [_without_offsets(read_visible_state(one.client, one.model)) for one in sources]
    node = restore(context)
    node.start()
    for source, state in zip(sources, states, strict=True):
        client = replace(source.client, node=node, allows_gaps=is_from_bucket)
        model = _restored_model(source.model, is_from_bucket=is_from_bucket)
        context.log(f"checking the restored node as {source.user.name or 'the only user'}")
        restored = replace(context, user=source.user, model=model, restored_client=client)
        _check_user(replace(restored, neighbors=[]), state)
    node.kill()


def _without_offsets(state: VisibleState) -> VisibleState:
    return {place: value for place, value in state.items() if not place.endswith(" high_offset")}


def _restored_model(source: Model, *, is_from_bucket: bool) -> Model:
    model = deepcopy(source)
    model.is_restored = True
    model.reload()
    for subscription in model.subscriptions:
        # The ack ids of the original cluster are not valid on the new one.
        for one in subscription.leased:
            subscription.has_unknown_leases = True
            subscription.release(one)
    if is_from_bucket:
        for message in set(model.messages).difference(_waiting_jobs(model)):
            message.request = None
    return model


def _waiting_jobs(model: Model) -> list[Message]:
    """Return the stored messages that a subscription has not settled."""
    pending = (one for each in model.subscriptions for one in each.active if not one.is_copy)
    messages = dict.fromkeys(one.message for one in pending)
    return [one for one in messages if one.removable_by is None and one.removed_by is None]


def _check_user(context: Context, before: VisibleState) -> None:
    client, model, checker = context.client, context.model, Checker()
    checker.check(context)
    converge(lambda: differences(before, read_visible_state(client, model), "state"))
    for message in _waiting_jobs(model):
        if message.request is not None:
            context.resend(message, "Q5")
    for subscription in [one for one in model.subscriptions if one.has_unknown_leases]:
        # A seek ends the leases that the model cannot settle, except those of redriven copies.
        if any(one.is_copy for one in subscription.active):
            return
        seek(context, subscription)
    follow_ups = [publish, resend, settle, seek, lower_retention, store_steps]
    for follow_up in context.random.sample(follow_ups, 4):
        context.log(follow_up.__name__)
        with suppress(NotApplicable):
            follow_up(context)
            checker.check(context)
    for subscription in model.subscriptions:
        context.drain(subscription)
    checker.check(context)
