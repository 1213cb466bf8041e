"""``sprawlctl dlq redrive``, ``purge``, ``status`` and ``cancel``."""

import os
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import click
import msgspec

from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.confirmation import confirm_effects
from sprawl.cli.ctl.common.documents import document_of
from sprawl.cli.ctl.common.options import Choice, nodes_option, output_option, yes_options
from sprawl.cli.ctl.common.previews import (
    Preview,
    preview,
    print_preview,
)
from sprawl.cli.ctl.common.runner import run_with, with_client
from sprawl.cli.ctl.messages.pub import header
from sprawl.client import Client
from sprawl.client.dead_letter_filter import Selection
from sprawl.client.dead_letters import DeadLetterJob, DeadLetters
from sprawl.client.job_ids import TASK_HEADER, ids_of_letter
from sprawl.client.subscriptions import path_of
from sprawl.errors import NotFound
from sprawl.util.decoding import prepared


def _job_options[Command: Callable[..., Any]](command: Command) -> Command:
    decorators: tuple[Callable[[Command], Command], ...] = (
        click.argument("subscription"),
        click.argument("ids", metavar="[ID]...", nargs=-1),
        click.option("--topic", help="Only messages from this topic."),
        click.option("--key", help="Only messages with this key."),
        click.option("--task", metavar="NAME", help="Only the jobs of this task."),
        click.option(
            "--cause", type=Choice(["terminated", "max_attempts"]), help="Only this cause."
        ),
        click.option(
            "-H",
            "--header",
            "headers",
            multiple=True,
            metavar="NAME=VALUE",
            help="Only messages with this header; repeatable.",
        ),
        click.option("--limit", type=click.IntRange(1), help="Maximum number of messages."),
        click.option("--rate", type=click.FloatRange(0.01), help="Maximum messages per second."),
        click.option("--no-wait", is_flag=True, help="Return once the job has started."),
        yes_options,
        nodes_option,
        output_option,
    )
    for decorate in reversed(decorators):
        command = decorate(command)
    return command


@click.command()
@_job_options
def redrive(**arguments: Any) -> None:
    """Deliver dead letters again, to SUBSCRIPTION only.

    Redrives all dead letters unless IDs or filters are given. An ID is that of a dead letter, or
    any id of its job. It is an error if no ID matches. The redrive runs on the server and continues
    if this command is interrupted.
    """
    _run_job("redrive", **arguments)


@click.command()
@_job_options
def purge(**arguments: Any) -> None:
    """Discard dead letters of SUBSCRIPTION permanently.

    Purges all of them unless IDs or filters are given. Other subscriptions' dead letters in the
    same topic are kept.
    """
    _run_job("purge", **arguments)


@click.command()
@click.argument("subscription")
@with_client
@output_option
async def status(client: Client, subscription: str, output: str) -> None:
    """Show the latest redrive or purge of SUBSCRIPTION."""
    out.record(document_of(await client.dead_letters(subscription).status()), output)


@click.command()
@click.argument("subscription")
@with_client
@output_option
async def cancel(client: Client, subscription: str, output: str) -> None:
    """Stop the running redrive or purge of SUBSCRIPTION."""
    out.record(document_of(await client.dead_letters(subscription).cancel()), output)


def _run_job(
    action: str,
    *,
    subscription: str,
    nodes: tuple[str, ...],
    output: str,
    yes: bool,
    dry_run: bool,
    no_wait: bool,
    task: str | None,
    **given: Any,
) -> None:
    options = {name: value for name, value in given.items() if value not in (None, ())}
    options["headers"] = dict(map(header, given["headers"]))
    if task is not None:
        options["headers"][TASK_HEADER] = task

    async def work(client: Client) -> None:
        letters = client.dead_letters(subscription)
        await _replace_binary_key(letters, options)
        find_effects = partial(_preview_purge, client, subscription, options)
        if dry_run:
            count = await _count_matching_dead_letters(letters, options)
            row = {"subscription": subscription, f"would_{action}_messages": count}
            if action == "purge":
                print_preview(row, await find_effects(), output)
            else:
                out.record(row, output)
            return
        if action == "purge":
            question = f"Discard these dead letters of {subscription}?"
            change = await confirm_effects(question, find_effects, yes=yes, always_asks=True)
            job = await change.apply(partial(letters.purge, wait=False, **options))
        else:
            job = await letters.redrive(wait=False, **options)
        job = job if no_wait else await _wait_for_job(letters, job)
        out.record(document_of(job), output)
        if job.state in {"failed", "cancelled"}:
            raise click.ClickException(f"{action} did not finish: {job.error or job.state}")
        if given["ids"] and job.state == "done" and not job.messages:
            raise NotFound(
                f"no pending dead letter of {subscription} matches {', '.join(given['ids'])[:200]}"
            )

    run_with(nodes, work)


async def _preview_purge(client: Client, subscription: str, options: dict[str, Any]) -> Preview:
    selection = {name: value for name, value in options.items() if name not in ("limit", "rate")}
    body = {"filter": selection} | ({"limit": options["limit"]} if "limit" in options else {})
    return await preview(client, "POST", f"{path_of(subscription)}:purge-dead-letters", body)


async def _replace_binary_key(letters: DeadLetters, options: dict[str, Any]) -> None:
    """Select by id instead of by a key that is not UTF-8, which a job's filter cannot hold."""
    key = os.fsencode(options.get("key", ""))
    try:
        key.decode()
    except UnicodeDecodeError:
        wanted = options.get("ids")
        options["ids"] = [
            letter.id
            async for letter in letters.list()
            if letter.key == key and (not wanted or ids_of_letter(letter) & {*wanted})
        ]
        if not options["ids"]:
            raise NotFound(f"no dead letter has the key {options['key']}") from None
        del options["key"]


async def _count_matching_dead_letters(letters: DeadLetters, options: dict[str, Any]) -> int:
    selection, count = msgspec.convert(options, prepared(Selection)), 0
    async for letter in letters.list():
        count += selection.matches(letter)
        if count == options.get("limit"):
            break
    return count


async def _wait_for_job(letters: DeadLetters, job: DeadLetterJob) -> DeadLetterJob:
    """Wait for a job to end, with a progress bar on a terminal."""
    is_hidden = job.state != "running" or not sys.stderr.isatty()
    with click.progressbar(length=job.total, file=sys.stderr, hidden=is_hidden) as bar:
        bar.update(job.scanned)
        while job.state == "running":
            previous, job = job, await letters.poll(job)
            bar.update(job.scanned - previous.scanned)
            if job.state == "running" and job.error not in (None, previous.error):
                out.print_stderr(f"retrying: {job.error}")
    return job
