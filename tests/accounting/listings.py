"""Compare each subscription's listing of unsettled messages with the model."""

import time
from collections.abc import Iterator

from tests.accounting.checks import pending_states
from tests.accounting.deployment import Deployment
from tests.accounting.model import Model, Subscription
from tests.accounting.snapshot import Json


def differences(deployment: Deployment, model: Model) -> Iterator[str]:
    """Describe missing, extra and misreported messages. This may fail briefly after a change."""
    for subscription in model.subscriptions:
        name, pages = subscription.name, list(_pages(deployment, subscription))
        rows = [row for page in pages for row in page["messages"]]
        states = {row["id"]: row["state"] for row in rows}
        previews = {row["id"]: row["preview"] for row in rows}
        errors = {row["id"]: row["last_error"] for row in rows}
        if len(states) != len(rows):
            yield f"{name} lists a message twice: {rows}"
        is_complete = all(page["complete"] for page in pages)
        for one in subscription.deliveries.values():
            message, state = one.message, states.get(one.message.id)
            if one.is_copy or model.may_reappear(message) or subscription.may_repeat(one):
                continue
            expected: set[str | None] = set() if one.is_active and is_complete else {None}
            if one.is_active:
                expected |= pending_states(model, subscription, one, time.time())
            if state not in expected:
                yield f"{name} lists {message} as {state}, expected one of {expected}"
            may_have_expired = subscription.has_unknown_leases or (
                one.lease and not model.is_valid(one.lease, time.time())
            )
            if state and one.last_error not in {None, errors[message.id]} and not may_have_expired:
                yield f"{name} lists {message} with {errors[message.id]!r}, not {one.last_error!r}"
            if state and previews[message.id] != message.payload:
                yield f"{name} lists {message} with the payload {previews[message.id]}"


def _pages(deployment: Deployment, subscription: Subscription) -> Iterator[Json]:
    params: Json = {"limit": 25}
    while params.get("page_token", True):
        page = deployment.call("GET", f"{subscription.path}/messages", params=params)
        params["page_token"] = page["next_page_token"]
        yield page
