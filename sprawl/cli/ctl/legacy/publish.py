"""``sprawlctl publish``: the legacy publisher, with its output and retry policy.

Exits with 0 only if every message was stored. A message keeps its id across retries and nodes, so
it is stored once.
"""

import asyncio
import fcntl
import os
import select
import shlex
import sys
import termios
import uuid
from collections.abc import Sequence
from typing import Final
from urllib.parse import quote

import click
import msgspec
from click.core import ParameterSource

from sprawl.cli.ctl.common import exits, output
from sprawl.cli.ctl.common.encryption import encrypt_option
from sprawl.cli.ctl.common.options import (
    Duration,
    WholeSeconds,
    nodes_option,
    output_option,
    topic_option,
)
from sprawl.cli.ctl.common.output import print_stderr
from sprawl.cli.ctl.common.runner import run
from sprawl.client.address import parse
from sprawl.client.encryption import Encryption
from sprawl.client.http import Request
from sprawl.client.pool import Pool
from sprawl.client.problem import error_of
from sprawl.errors import BadAnswer, ConnectionFailed, SprawlError, Timeout
from sprawl.system.clock import backoff

RETRIES_MAX: Final = 5
BACKOFF_S: Final = 0.1
BACKOFF_S_MAX: Final = 10.0
RESPONSE_TIMEOUT_S: Final = 20.0

_WORST_FIRST: Final = (exits.NOT_ALLOWED, exits.NOT_FOUND, exits.TIMED_OUT, exits.FAILED)


@click.command()
@nodes_option
@topic_option("test")
@click.option(
    "-p", "--payload", "-m", "--message", "payload", default="test message", help="Message payload."
)
@click.option("-c", "--count", type=click.IntRange(1), default=1, help="Messages per sender.")
@click.option(
    "-P", "--parallel", type=click.IntRange(1, 1000), default=1, help="Concurrent senders."
)
@click.option("-i", "--interval", type=Duration(), default=0.0, help="Delay between messages.")
@click.option("-w", "--wait/--no-wait", default=True, help="Wait until the message is stored.")
@click.option("--ttl", type=WholeSeconds(), default=None, help="Time to live, such as 90s or 7d.")
@encrypt_option
@output_option
def publish(
    nodes: tuple[str, ...],
    topic: str,
    payload: str,
    count: int,
    parallel: int,
    interval: float,
    wait: bool,
    ttl: int | None,
    encryption: Encryption | None,
    output: str,
) -> None:
    """Publish messages to a topic, round robin over the nodes."""
    source = click.get_current_context().get_parameter_source("payload")
    if source is ParameterSource.DEFAULT and _has_piped_input():
        print_stderr(
            f'warning: publish ignores standard input and sends "{payload}"; '
            f"pass --payload, or pipe into `sprawlctl pub {shlex.quote(topic)}`"
        )
    body: dict[str, object] = {"topic": topic}
    if ttl is not None:
        body["ttl"] = ttl
    job = _Job(
        nodes,
        body,
        payload,
        count,
        parallel,
        interval,
        wait=wait,
        output_form=output,
        encryption=encryption,
    )
    run(job.run())


def _has_piped_input() -> bool:
    """Return whether standard input is a file or pipe that has not ended, without reading it.

    Reading could block a script, or consume input that is meant for its next command.
    """
    try:
        if sys.stdin is None or sys.stdin.isatty():
            return False
        is_open_and_idle = not select.select([sys.stdin], [], [], 0)[0]
        return is_open_and_idle or any(fcntl.ioctl(sys.stdin, termios.FIONREAD, bytes(4)))
    except OSError, ValueError:
        return False  # It is closed, or a device such as /dev/null.


class _Job:
    def __init__(
        self,
        nodes: Sequence[str],
        body: dict[str, object],
        payload: str,
        count: int,
        parallel: int,
        interval_s: float,
        *,
        wait: bool,
        output_form: str,
        encryption: Encryption | None,
    ) -> None:
        self._nodes = nodes
        self._body = body
        self._encryption = encryption
        self._payload = payload
        self._count = count
        self._parallel = parallel
        self._interval_s = interval_s
        self._headers = () if wait else (("Prefer", "respond-async"),)
        self._output_form = output_form
        self._responses: list[dict[str, object]] = []
        self._published_count = 0
        self._failures_count = 0
        self._exit_statuses: set[int] = set()
        self._pools: list[Pool] = []

    async def run(self) -> int:
        """Publish all messages and return the exit status."""
        self._pools = [Pool(parse(url)) for url in self._nodes]
        try:
            async with asyncio.TaskGroup() as group:
                for sender in range(self._parallel):
                    group.create_task(self._send_some(sender))
        finally:
            for pool in self._pools:
                pool.close()
        counts = f"Published {self._published_count} messages ({self._failures_count} failures)"
        if self._output_form == "json":
            summary = {"published": self._published_count, "failures": self._failures_count}
            output.line(output.encoded(summary | {"messages": self._responses}))
        elif self._output_form == "table":
            output.line(counts)
        return next((status for status in _WORST_FIRST if status in self._exit_statuses), exits.OK)

    async def _send_some(self, sender: int) -> None:
        for n in range(self._count):
            if n and self._interval_s:
                await asyncio.sleep(self._interval_s)
            await self._send(sender * self._count + n)

    async def _send(self, index: int) -> None:
        """Publish one message to its round-robin node, failing over to the others."""
        payload = self._payload
        if self._count * self._parallel > 1:
            payload += f"-{index}"
        request = self._request(payload, str(uuid.uuid4()))
        for turn in range(len(self._pools)):
            pool = self._pools[(index + turn) % len(self._pools)]
            try:
                response = await self._send_with_retries(pool, request)
            except SprawlError as error:
                output.status_line(
                    f"Error: failed to publish to {pool.address.url}: {error.detail}",
                    self._output_form,
                )
                last = error
                if not _is_retryable(error) and error.code != "tls_failed":
                    break
            else:
                self._published_count += 1
                self._show(response)
                return
        self._failures_count += 1
        self._exit_statuses.add(exits.status_of(last))

    def _request(self, payload: str, message_id: str) -> Request:
        if self._encryption is None:
            headers = [("Content-Type", "application/json"), *self._headers]
            body = msgspec.json.encode(self._body | {"payload": payload, "id": message_id})
            return Request("POST", "/publish", tuple(headers), body)
        # The legacy route accepts only text, and an envelope is binary.
        headers = [("Idempotency-Key", message_id), *self._headers]
        if ttl := self._body.get("ttl"):
            headers.append(("Sprawl-TTL", str(ttl)))
        target = f"/v1/topics/{quote(str(self._body['topic']), safe='')}/messages"
        return Request(
            "POST", target, tuple(headers), self._encryption.encrypt(os.fsencode(payload))
        )

    def _show(self, response: dict[str, object]) -> None:
        if self._output_form == "table":
            output.line(f"ID: {response.get('id')}")
        elif self._output_form == "ndjson":
            output.line(output.encoded(response))
        elif self._output_form == "raw":
            output.line(str(response.get("id")))
        else:
            self._responses.append(response)

    async def _send_with_retries(self, pool: Pool, request: Request) -> dict[str, object]:
        """Send a request to one node with retries. Raise the last error if all attempts fail."""
        for retry, pause_s in enumerate(backoff(BACKOFF_S, BACKOFF_S_MAX)):
            try:
                return await _send_request(pool, request)
            except SprawlError as error:
                if retry == RETRIES_MAX or not _is_retryable(error):
                    raise
                wait_s = 2 * pause_s if isinstance(error, Timeout) else pause_s
                if error.retry_after_s is not None:
                    wait_s = float(error.retry_after_s)
                output.print_stderr(_format_retry_notice(error, wait_s, retry + 1))
                await asyncio.sleep(wait_s)
        raise AssertionError("unreachable: the last retry returns or raises")


async def _send_request(pool: Pool, request: Request) -> dict[str, object]:
    response = await pool.exchange(request, RESPONSE_TIMEOUT_S)
    if response.status >= 400:
        raise error_of(response)
    try:
        return msgspec.json.decode(response.body, type=dict[str, object])
    except msgspec.DecodeError as error:
        raise BadAnswer(f"invalid JSON response from {pool.address.url}: {error}") from error


def _is_retryable(error: SprawlError) -> bool:
    """Return True for connection errors, timeouts (408, 504), 429 and 503."""
    if error.code == "tls_failed":
        return False
    return isinstance(error, ConnectionFailed | Timeout) or error.status in {429, 503}


def _format_retry_notice(error: SprawlError, wait_s: float, retry: int) -> str:
    pause = f"{wait_s * 1000:g}ms" if wait_s < 1 else f"{wait_s:g}s"
    progress = f"retrying in {pause}... ({retry}/{RETRIES_MAX})"
    if isinstance(error, ConnectionFailed):
        return f"Connection error, {progress}: {error.detail}"
    if isinstance(error, Timeout):
        return (
            f"Request timed out, retrying with longer timeout in {pause}... ({retry}/{RETRIES_MAX})"
        )
    return f"Server busy, {progress}"
