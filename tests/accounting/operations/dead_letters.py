"""Redrive and purge dead letters."""

from contextlib import suppress

from tests.accounting.context import Context, NotApplicable
from tests.accounting.model import DeadLetter, Subscription, Violation
from tests.accounting.operations.jobs import lease_some
from tests.accounting.operations.registry import Uses, operation
from tests.accounting.operations.subscriptions import change_topics, edit


@operation(3, Uses.USER | Uses.CONVERGED)
def redrive(context: Context) -> None:
    subscription, letters = _run_dead_letter_job(context, "redrive")
    for letter in letters:
        subscription.redrive(letter)
    # The leases of earlier steps may hold the keys of the copies.
    lease_some(context, subscription)


@operation(1.5, Uses.USER | Uses.CONVERGED)
def purge_dead_letters(context: Context) -> None:
    for letter in _run_dead_letter_job(context, "purge-dead-letters")[1]:
        letter.state = "purged"


def _run_dead_letter_job(context: Context, action: str) -> tuple[Subscription, list[DeadLetter]]:
    subscription = context.choose([one for one in context.model.subscriptions if one.listed])
    if context.random.random() < 0.5:
        # An operator often corrects a subscription before handling its dead letters.
        with suppress(NotApplicable):
            context.choose([edit, change_topics])(context, subscription)
    letters = context.choose([subscription.listed, context.choose_some(subscription.listed)])
    body: dict[str, object] = {"id": context.step_id}
    if len(letters) < len(subscription.listed):
        body["filter"] = {"ids": [letter.id for letter in letters]}
    context.log(f"{subscription.name}: {[(one.message.payload, one.id) for one in letters]}")
    job = context.manager_of(subscription).call("POST", f"{subscription.path}:{action}", body)

    def has_ended() -> bool:
        if job["state"] == "running":
            job.update(context.client.call("GET", f"{subscription.path}:redrive"))
        return job["state"] != "running"

    context.wait_until(f"the job {action} ends", has_ended)
    # A redrive skips the dead letters of topics that the subscription no longer reads.
    handled = [
        one for one in letters if action != "redrive" or subscription.reads(one.message.topic)
    ]
    if (job["state"], job["messages"]) != (
        "done" if handled == letters else "failed",
        len(handled),
    ):
        raise Violation(f"{action} of {len(handled)} dead letters ended as {job}", "counts")
    return subscription, handled
