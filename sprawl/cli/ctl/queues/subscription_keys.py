"""``sprawlctl subscription key``: pause single keys, or give them their own limits."""

import os
from typing import Final

import click

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import output_option
from sprawl.cli.ctl.common.runner import with_client
from sprawl.client import Client
from sprawl.client.key_overrides import KeyOptions, KeyOverride, key_fields

_DEFAULT: Final = "default"


def _row(override: KeyOverride, output: str) -> dict[str, object]:
    limits: dict[str, object] = {
        "max_in_flight": override.max_in_flight,
        "max_rate": override.max_rate,
    }
    fields = key_fields(override.key)
    if output == "table":
        fields = {"key": fields.get("key") or f"base64:{fields['key_base64']}"}
        words: dict[object, str] = {None: _DEFAULT, 0: "unlimited"}
        limits = {name: words.get(value, value) for name, value in limits.items()}
    return {**fields, **limits, "paused": override.paused}


def _parse[T](text: str, kind: type[T], option: str) -> T | None:
    try:
        return None if text == _DEFAULT else kind(text)  # type: ignore[call-arg]
    except ValueError:
        noun = "an integer" if kind is int else "a number"
        raise click.BadParameter(
            f"{text!r} is neither {noun} nor {_DEFAULT}", param_hint=option
        ) from None


async def _change(client: Client, name: str, key: str, changes: KeyOptions, output: str) -> None:
    override = await client.subscriptions().set_key(name, os.fsencode(key), **changes)
    out.record(_row(override, output), output)


@click.group("key")
def key_group() -> None:
    """Pause single keys, such as tenants, or give them their own limits."""


@key_group.command("ls")
@click.argument("name")
@with_client
@output_option
async def ls(client: Client, name: str, output: str) -> None:
    """List the keys of subscription NAME that are paused or have their own limits."""
    rows = [_row(one, output) async for one in client.subscriptions().list_keys(name)]
    out.rows(rows, output, if_empty="no key has an override")


@key_group.command("set")
@click.argument("name")
@click.argument("key")
@click.option(
    "--max-in-flight",
    metavar="N|default",
    help="Leased messages with the key; 0 is unlimited.",
)
@click.option("--max-rate", metavar="N|default", help="Deliveries per second; 0 is unlimited.")
@click.option("--paused/--no-paused", default=None, help="Deliver no message with the key.")
@with_client
@output_option
async def set_key(
    client: Client,
    name: str,
    key: str,
    max_in_flight: str | None,
    max_rate: str | None,
    paused: bool | None,
    output: str,
) -> None:
    """Change the given settings of KEY in subscription NAME, and keep its others.

    A limit of `default` restores the subscription's limit per key. Leases are not affected.
    """
    changes: KeyOptions = {}
    if max_in_flight is not None:
        changes["max_in_flight"] = _parse(max_in_flight, int, "--max-in-flight")
    if max_rate is not None:
        changes["max_rate"] = _parse(max_rate, float, "--max-rate")
    if paused is not None:
        changes["paused"] = paused
    if not changes:
        raise click.UsageError("nothing to change; give at least one option")
    await _change(client, name, key, changes, output)


@key_group.command("reset")
@click.argument("name")
@click.argument("key")
@with_client
@output_option
async def reset(client: Client, name: str, key: str, output: str) -> None:
    """Resume KEY in subscription NAME, and remove its own limits."""
    override = await client.subscriptions().reset_key(name, os.fsencode(key))
    out.record(_row(override, output), output)
