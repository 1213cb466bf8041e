"""``sprawlctl tier compact``: start a full compaction and report its progress."""

import asyncio
import time
from typing import Final
from urllib.parse import urlsplit

import click
import msgspec

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import Duration, nodes_option, output_option
from sprawl.cli.ctl.common.responses import list_field, read
from sprawl.cli.ctl.common.runner import run
from sprawl.client import Client
from sprawl.errors import ConnectionFailed
from sprawl.limits import MIB

_POLL_S: Final = 0.2
_PROGRESS_INTERVAL_S: Final = 2.0
_STARTED: Final = "compaction_started"
_COMPLETED: Final = "compaction_completed"
_STATUS_BY_STATE: Final = {"running": _STARTED, "completed": _COMPLETED}


class _Identity(msgspec.Struct):
    node_id: str


class _Cluster(msgspec.Struct):
    cluster_id: str


class _Node(_Identity):
    address: str
    http_port: int
    state: str
    remaining_bytes: int
    detail: str
    warnings: list[str]


class _Bucket(msgspec.Struct):
    state: str
    rewritten_segments: int
    remaining_segments: int
    detail: str
    warnings: list[str] = []


class _Compaction(msgspec.Struct):
    id: str
    state: str
    nodes: list[_Node]
    bucket: _Bucket | None


class _Row(msgspec.Struct):
    node: str
    status: str
    node_id: str | None = None
    detail: str = ""


@click.command("compact")
@click.option(
    "--timeout",
    type=Duration(),
    default="1h",
    show_default=True,
    help="Stop waiting after this time; the compaction continues.",
)
@nodes_option
@output_option
def compact(timeout: float, nodes: tuple[str, ...], output: str) -> None:
    """Erase removed messages from every node's disk and from the bucket.

    This applies retention and key compaction to all topics first. Exit 1 if a node is down, or could
    not erase everything.
    """

    async def work() -> int:
        report = _Report(time.monotonic() + timeout)
        for url in nodes:
            try:
                await report.compact_cluster(url)
            except ConnectionFailed as error:
                if len(nodes) == 1:
                    raise
                report.add_unreachable(url, error.detail)
        out.rows(msgspec.to_builtins(report.rows), output)
        for warning in dict.fromkeys(report.warnings):
            out.print_stderr(f"warning: {out.escaped(warning)}")
        if report.is_timed_out:
            out.print_stderr("the compaction is still running")
            return exits.TIMED_OUT
        if any(row.status not in (_STARTED, _COMPLETED) for row in report.rows):
            out.print_stderr("removed messages may remain: fix the cause and run the command again")
            return exits.FAILED
        return exits.OK

    run(work())


class _Report:
    """Collects the results for the clusters of the given nodes."""

    def __init__(self, deadline_s: float) -> None:
        self.rows: list[_Row] = []
        self.warnings: list[str] = []
        self.is_timed_out = False
        self._deadline_s: Final = deadline_s
        # By cluster id and node id.
        self._member_rows: Final[dict[tuple[str, str], _Row]] = {}

    async def compact_cluster(self, url: str) -> None:
        """Compact the cluster of the node at ``url``, unless an earlier URL has covered it."""
        async with Client(url) as client:
            node_id = read(await client.get("/v1/node"), _Identity).node_id
            cluster_id = read(await client.get("/v1/cluster"), _Cluster).cluster_id
            if (cluster_id, node_id) not in self._member_rows:
                started = read(await client.post("/v1/compactions"), _Compaction)
                self._add_result(
                    await self._wait(client, started), cluster_id, urlsplit(url).scheme
                )
                for topic in list_field(
                    await client.get("/v1/topics?deleted=true&limit=10"), "topics"
                ):
                    self.warnings.append(
                        f"deleted topic {topic['name']} keeps its messages while it can be "
                        f"undeleted; to erase them, first run: sprawlctl topic purge {topic['name']} --deleted"
                    )
        if row := self._member_rows.get((cluster_id, node_id)):
            row.node = url

    def add_unreachable(self, url: str, detail: str) -> None:
        """Record a node that did not respond, unless its cluster has reported on it."""
        if all(row.node != url for row in self.rows):
            self.rows.append(_Row(url, "unreachable", detail=detail))

    async def _wait(self, client: Client, compaction: _Compaction) -> _Compaction:
        printed, print_at_s = list[str](), time.monotonic() + _PROGRESS_INTERVAL_S
        while compaction.state == "running":
            await asyncio.sleep(_POLL_S)
            compaction = read(await client.get(f"/v1/compactions/{compaction.id}"), _Compaction)
            if time.monotonic() >= print_at_s:
                lines = _progress_lines(compaction)
                for line in (line for line in lines if line not in printed):
                    out.print_stderr(out.escaped(line))
                printed, print_at_s = lines, time.monotonic() + _PROGRESS_INTERVAL_S
            if time.monotonic() >= self._deadline_s:
                break
        return compaction

    def _add_result(self, compaction: _Compaction, cluster_id: str, scheme: str) -> None:
        self.is_timed_out |= compaction.state == "running"
        for node in compaction.nodes:
            host = f"[{node.address}]" if ":" in node.address else node.address
            status = _STATUS_BY_STATE.get(node.state, node.state)
            row = _Row(f"{scheme}://{host}:{node.http_port}", status, node.node_id, node.detail)
            self.rows = [*(one for one in self.rows if one.node_id or one.node != row.node), row]
            self._member_rows[cluster_id, node.node_id] = row
            self.warnings += node.warnings
        if bucket := compaction.bucket:
            detail = bucket.detail or f"segments rewritten: {bucket.rewritten_segments}"
            if bucket.warnings:
                detail += "; erased payloads may remain in object versions"
                self.warnings += bucket.warnings
            status = _STATUS_BY_STATE.get(bucket.state, bucket.state)
            self.rows.append(_Row("bucket", status, detail=detail))


def _progress_lines(compaction: _Compaction) -> list[str]:
    parts = [
        (node.node_id, node.state, f"{node.remaining_bytes / MIB:.1f} MiB", node.detail)
        for node in compaction.nodes
    ]
    if bucket := compaction.bucket:
        parts.append(
            ("bucket", bucket.state, f"{bucket.remaining_segments} segments", bucket.detail)
        )
    return [
        f"{name}: {remaining} remaining; {detail}".removesuffix("; ")
        if state == "running"
        else f"{name}: {state}"
        for name, state, remaining, detail in parts
    ]
