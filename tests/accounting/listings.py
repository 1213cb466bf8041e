"""Compare each subscription's listing of unsettled messages with the model."""

import time
from collections.abc import Iterator

from tests.accounting.checks import pending_states
from tests.accounting.client import Client
from tests.accounting.model import Model, Subscription, Violation
from tests.accounting.snapshot import Json


def differences(client: Client, model: Model) -> Iterator[Violation]:
    """Describe missing, extra and misreported messages. This may fail briefly after a change."""
    for subscription in model.subscriptions:
        name, pages = subscription.name, list(read_pages(client, subscription))
        rows = [row for page in pages for row in page["messages"]]
        states = {row["id"]: row["state"] for row in rows}
        previews = {row["id"]: row["preview"] for row in rows}
        errors = {row["id"]: row["last_error"] for row in rows}
        if len(states) != len(rows):
            yield Violation(f"{name} lists a message twice: {rows}", "counts")
        is_complete = all(page["complete"] for page in pages)
        for one in subscription.deliveries.values():
            message, state = one.message, states.get(one.message.id)
            if one.is_copy or model.may_reappear(message) or subscription.may_repeat(one):
                continue
            expected: set[str | None] = set() if one.is_active and is_complete else {None}
            if one.is_active:
                expected |= pending_states(model, subscription, one, time.time())
            if state not in expected:
                yield Violation(
                    f"{name} lists {message} as {state}, expected one of {expected}", "G1"
                )
            may_have_expired = subscription.has_unknown_leases or (
                one.lease and not model.is_valid(one.lease, time.time())
            )
            if state and one.last_error not in {None, errors[message.id]} and not may_have_expired:
                detail = f"{errors[message.id]!r}, not {one.last_error!r}"
                yield Violation(f"{name} lists {message} with {detail}", "Q3")
            if state and previews[message.id] != message.payload:
                yield Violation(
                    f"{name} lists {message} with the payload {previews[message.id]}", "G9"
                )


def read_pages(client: Client, subscription: Subscription) -> Iterator[Json]:
    params: Json = {"limit": 25}
    while params.get("page_token", True):
        page = client.call("GET", f"{subscription.path}/messages", params=params)
        params["page_token"] = page["next_page_token"]
        yield page
