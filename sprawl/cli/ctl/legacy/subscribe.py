"""``sprawlctl subscribe``: the legacy subscriber.

When following, each message published after the ``Subscribed`` line is printed once, even if
several nodes deliver it. The subscription is then deleted on exit unless ``--id`` named it.
"""

import asyncio
import sys
from collections import OrderedDict
from collections.abc import Sequence
from typing import Final

import click

from sprawl.cli.ctl.common import exits, output
from sprawl.cli.ctl.common.encryption import MessageDecoder, decrypt_options
from sprawl.cli.ctl.common.options import nodes_option, output_option, topic_option
from sprawl.cli.ctl.common.runner import run
from sprawl.cli.ctl.messages.sub import show
from sprawl.client import Client, Message, Reader
from sprawl.client.encryption import Encryption
from sprawl.errors import BadAnswer, NotFound, SprawlError

_POLL_S: Final = 0.5
_SEEN_MAX: Final = 10_000
_UNSUBSCRIBE_S: Final = 2


@click.command()
@nodes_option
@topic_option("test")
@click.option(
    "-f", "--follow/--no-follow", default=None, help="Print messages.  [default: on a terminal]"
)
@click.option(
    "--id", "name", default=None, help="Subscription name. A named subscription is kept on exit."
)
@decrypt_options
@output_option
def subscribe(
    nodes: tuple[str, ...],
    topic: str,
    follow: bool | None,
    name: str | None,
    encryption: Encryption | None,
    output: str,
) -> None:
    """Subscribe to a topic on each node and print its messages."""
    is_following = sys.stdout.isatty() if follow is None else follow
    decoder = MessageDecoder(encryption)
    run(_subscribe(nodes, topic, name, output, decoder, is_following=is_following))


async def _subscribe(
    nodes: Sequence[str],
    topic: str,
    name: str | None,
    form: str,
    decoder: MessageDecoder,
    *,
    is_following: bool,
) -> int:
    clients = [Client(url) for url in nodes]
    made: list[tuple[Client, str]] = []
    status = exits.OK
    seen = _Seen()
    try:
        async with asyncio.TaskGroup() as group:
            for client in clients:
                url = client.addresses[0].url
                try:
                    reader = await _open_reader(client, topic) if is_following else None
                    made.append((client, await _create_subscription(client, topic, name)))
                except SprawlError as error:
                    output.print_stderr(f"Error: failed to subscribe on {url}: {error.detail}")
                    status = status or exits.status_of(error)
                    continue
                output.status_line(f"Subscribed to {topic} on {url} (ID: {made[-1][1]})", form)
                if is_following:
                    group.create_task(_follow_topic(client, topic, reader, seen, form, decoder))
    finally:
        try:
            if is_following and name is None:
                await _unsubscribe(made)
        finally:
            for client in clients:
                await client.close()
    return status


async def _create_subscription(client: Client, topic: str, name: str | None) -> str:
    request: dict[str, object] = {"topics": [topic]}
    if name is not None:
        request["id"] = name
    response = await client.post("/subscribe", request)
    if not isinstance(response, dict) or not isinstance(response.get("id"), str):
        raise BadAnswer("the response from /subscribe has no id")
    return str(response["id"])


async def _open_reader(client: Client, topic: str) -> Reader | None:
    """Return a reader at the end of the topic, or None if the topic does not exist."""
    reader = client.read(topic, from_="latest", on_gap="skip")
    try:
        await reader.start()
    except NotFound:
        return None
    return reader


async def _follow_topic(
    client: Client,
    topic: str,
    reader: Reader | None,
    seen: _Seen,
    form: str,
    decoder: MessageDecoder,
) -> None:
    """Print messages until cancelled. A topic created later is read from its first message."""
    while reader is None:
        await asyncio.sleep(_POLL_S)
        first = client.read(topic, from_="earliest", on_gap="skip")
        try:
            await first.start()
            reader = first
        except NotFound:
            continue
    async for message in reader:
        if seen.is_new(message) and isinstance(decoded := decoder.decode(message), Message):
            show(decoded, form)


class _Seen:
    """Recent message ids, used to drop duplicates delivered by different nodes."""

    def __init__(self) -> None:
        self._seen_ids: OrderedDict[str, None] = OrderedDict()

    def is_new(self, message: Message) -> bool:
        """Record the message and return whether it was seen for the first time."""
        if message.id in self._seen_ids:
            return False
        self._seen_ids[message.id] = None
        if len(self._seen_ids) > _SEEN_MAX:
            self._seen_ids.popitem(last=False)
        return True


async def _unsubscribe(made: Sequence[tuple[Client, str]]) -> None:
    for client, subscription in made:
        try:
            async with asyncio.timeout(_UNSUBSCRIBE_S):
                await client.post("/unsubscribe", {"id": subscription})
        except (SprawlError, TimeoutError) as error:
            url = client.addresses[0].url
            why = str(error) or f"no response from {url} within {_UNSUBSCRIBE_S} s"
            output.print_stderr(f"subscription {subscription} was not removed: {why}")
