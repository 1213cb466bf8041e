"""The access rules of job batches.

The credential that submitted a job batch may see and change it. So may one that could see or cancel
the jobs of all its subscriptions. Those are found by id, because another application can reuse the
name of a deleted one.
"""

from collections.abc import Callable

from sprawl.broker.operations.requests.job_batches import JobBatchStatus
from sprawl.broker.subscriptions.access import may_change_messages
from sprawl.delivery.state.config import SubscriptionConfig
from sprawl.delivery.subscriptions.manager import Subscriptions
from sprawl.security import rights
from sprawl.security.principal import Principal

_Rule = Callable[[Principal, str, SubscriptionConfig], bool]


def is_author(principal: Principal | None, batch: JobBatchStatus) -> bool:
    """Return True if the caller submitted a job batch. Without authentication, every caller did."""
    if principal is None:
        return True
    # A ticket has its issuer's name, but no right to publish.
    return principal.name == batch.author and (principal.admin or rights.may_publish_any(principal))


def may_see(principal: Principal | None, delivery: Subscriptions, batch: JobBatchStatus) -> bool:
    """Return True if the caller may see a job batch's status."""
    return _allows(principal, delivery, batch, _may_describe)


def may_change(principal: Principal | None, delivery: Subscriptions, batch: JobBatchStatus) -> bool:
    """Return True if the caller may cancel, resume or delete a job batch."""
    return _allows(principal, delivery, batch, may_change_messages)


def _may_describe(principal: Principal, name: str, config: SubscriptionConfig) -> bool:
    return rights.may_describe_subscription(principal, name, config.topics)


def _allows(
    principal: Principal | None, delivery: Subscriptions, batch: JobBatchStatus, rule: _Rule
) -> bool:
    if principal is None or principal.admin or is_author(principal, batch):
        return True
    found = [
        delivery.table.find(one) or delivery.registry.get(one) for one in batch.subscription_ids
    ]
    return bool(found) and all(
        one is not None and rule(principal, one.name, one.config) for one in found
    )
