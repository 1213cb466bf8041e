"""The options of ``subscription create`` and ``edit``, and their conversion to client arguments."""

from collections.abc import Mapping
from typing import Any

import click
import msgspec

from sprawl.cli.ctl.common.options import Choice, Duration, Range, option_set
from sprawl.cli.ctl.messages.pub import header
from sprawl.client.subscriptions import SubscriptionConfig
from sprawl.limits import PUSH_CONCURRENCY_DEFAULT, PUSH_CONCURRENCY_MAX, SUBSCRIPTION_IN_FLIGHT_MAX

config_options = option_set(
    click.option(
        "--from",
        "from_",
        type=Range(),
        default=None,
        help="Start position in existing topics.  "
        "[default: latest, or earliest with acknowledged retention]",
    ),
    click.option(
        "--ack-mode",
        "ack",
        type=Choice(["explicit", "auto", "none"]),
        default=None,
        help="Acknowledgement mode.",
    ),
    click.option(
        "--lease",
        "lease_s",
        type=Duration(),
        default=None,
        help="Time to acknowledge before redelivery.",
    ),
    click.option(
        "--max-in-flight",
        type=click.IntRange(1),
        default=None,
        help="Maximum leased messages per partition.",
    ),
    click.option(
        "--max-rate",
        type=click.FloatRange(0),
        default=None,
        help="Maximum messages per second over all consumers; 0 is unlimited.",
    ),
    click.option(
        "--retry",
        type=Duration(),
        multiple=True,
        help="Redelivery delay after a nack; repeat for successive attempts.",
    ),
    click.option(
        "--max-attempts",
        type=click.IntRange(0),
        default=None,
        help="Delivery attempts before dead-lettering.",
    ),
    click.option("--dead-letter", default=None, help="Dead-letter topic.  [default: NAME.dead]"),
    click.option("--order", type=Choice(["key", "none"]), default=None, help="Delivery ordering."),
    click.option(
        "--fair/--no-fair",
        default=None,
        help="Let keys take turns, so that one key's backlog does not delay the others.",
    ),
    click.option(
        "--max-in-flight-per-key",
        type=click.IntRange(0, SUBSCRIPTION_IN_FLIGHT_MAX),
        default=None,
        help="Maximum unacknowledged messages per key; 0 is unlimited. "
        "Requires --fair and --order none.",
    ),
    click.option(
        "--idle-expiry",
        "idle_expiry_s",
        type=Duration(),
        default=None,
        help="Delete the subscription after this idle time.",
    ),
    click.option(
        "--on-full",
        type=Choice(["block", "drop_oldest", "disconnect"]),
        default=None,
        help="Policy for slow consumers.",
    ),
    click.option(
        "--hold-retention/--no-hold-retention",
        default=None,
        help="Retain messages until they are settled.",
    ),
    click.option(
        "-H",
        "--header",
        "headers",
        multiple=True,
        metavar="'NAME: VALUE'",
        help="Deliver only messages with this header; repeatable.",
    ),
    click.option(
        "--push", "url", default=None, metavar="URL", help="Push messages to this webhook."
    ),
    click.option(
        "--push-secret",
        default=None,
        metavar="NAME",
        help="Name of the node's secret that signs webhook requests.",
    ),
    click.option(
        "--push-concurrency",
        type=click.IntRange(1, PUSH_CONCURRENCY_MAX),
        default=None,
        help=f"Maximum concurrent webhook requests.  [default: {PUSH_CONCURRENCY_DEFAULT}]",
    ),
)


def given_options(parameters: Mapping[str, Any]) -> dict[str, Any]:
    """Return the parameters that the user set, as arguments of ``Subscriptions.put``."""
    options = {name: value for name, value in parameters.items() if value not in {None, ()}}
    if "headers" in options:
        options["headers"] = dict(map(header, options["headers"]))
    push_fields = {"url": "url", "push_secret": "secret_ref", "push_concurrency": "concurrency"}
    if push := {field: options.pop(name) for name, field in push_fields.items() if name in options}:
        options["push"] = push
    return options


def current_options(config: SubscriptionConfig) -> dict[str, Any]:
    """Return the arguments of ``Subscriptions.put`` that reproduce ``config``."""
    options = msgspec.structs.asdict(config)
    options["headers"] = options.pop("filter").get("headers", {})
    if config.push is None:
        del options["push"]
    return options


def require_push_url(options: Mapping[str, Any]) -> None:
    """Raise UsageError if the options of a new webhook lack its URL."""
    if "push" in options and "url" not in options["push"]:
        option = "--push-secret" if "secret_ref" in options["push"] else "--push-concurrency"
        raise click.UsageError(f"{option} needs --push")


def describe_resets(
    before: Mapping[str, Any], after: Mapping[str, Any], given: Mapping[str, Any]
) -> list[str]:
    """Describe the options that changed although they were not ``given``."""
    resets = []
    for name, old in before.items():
        if name == "push":
            # Omit the values: a webhook's URL and headers can contain credentials.
            kept = given.get("push", {})
            resets += [f"push.{field}" for field in old if old[field] and field not in kept]
        elif name not in given and old != after[name]:
            resets.append(f"{name.rstrip('_')} (was {msgspec.json.encode(old).decode()})")
    return resets
