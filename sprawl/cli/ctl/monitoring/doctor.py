"""``sprawlctl health`` and ``doctor``: check nodes and report the problems of their cluster."""

import re
import time
from collections import defaultdict
from collections.abc import Awaitable, Iterable, Iterator
from contextlib import suppress
from typing import Final

import click
from msgspec import Struct, structs

from sprawl.cli.ctl.common import exits
from sprawl.cli.ctl.common import output as out
from sprawl.cli.ctl.common.options import nodes_option, output_option
from sprawl.cli.ctl.common.responses import REHEARSAL_NOTE, read
from sprawl.cli.ctl.common.runner import run
from sprawl.cli.ctl.common.transaction_names import with_transaction_names
from sprawl.cli.ctl.monitoring.consumer_warnings import (
    PATH_BY_KIND,
    ConsumerWarnings,
    fetch_warnings,
)
from sprawl.cli.ctl.monitoring.job_batch_warnings import describe_held_job_batches
from sprawl.cli.ctl.monitoring.mirror_warnings import fetch_mirror_warnings
from sprawl.cli.ctl.monitoring.schedule_warnings import describe_failing_schedules
from sprawl.client import Client
from sprawl.common.model import TENANT_PROBLEMS
from sprawl.errors import Conflict, SprawlError
from sprawl.util.units import approximate_duration

_PATHS: Final = {"node": "/v1/node", "topics": "/v1/topics", "store": "/store"}
_TOPIC_ID: Final = re.compile(r"topic id ([a-z2-7]{13})")
_KEPT_JOBS_CODE: Final = "finished_jobs_kept"
_CERTIFICATE_WARNING_S: Final = 14 * 86_400
# Ordinary transactions delay uploads too. A stuck one is also an ``old_transaction``.
# ``disk_filling`` is a projection, which a bulk load or a benchmark also causes.
# ``cloud_tier_pending`` lasts until the end of a rolling restart, which waits for this command.
# ``auth_files_differ`` fails the separate ``rules`` check.
# ``bucket_rule_harmful`` loses nothing while every topic's retention is shorter than the rule's.
# ``bucket_index_large`` is harmless until the disk is reported as full.
# ``commit_discarded`` is normal after a power failure.
# ``corrupt_batch_omitted`` can last as long as its topic, and a restart waits for this command.
# ``history_evicted`` and ``outcomes_dropped`` lose no message, and last for an hour.
# ``transaction_discarded`` lasts until a restart.
# ``finished_jobs_kept`` is a warning of the ``retention`` check.
_ADVISORY_CODES: Final = TENANT_PROBLEMS.union(
    ("transaction_discarded", _KEPT_JOBS_CODE, "history_evicted", "outcomes_dropped"),
    ("uploads_blocked", "disk_filling", "cloud_tier_pending", "auth_files_differ"),
    ("bucket_rule_harmful", "commit_discarded", "corrupt_batch_omitted", "bucket_index_large"),
)
_NO_AUTHENTICATION: Final = (
    "authentication is off, so the clients of a proxy on a node's host can delete data "
    "unless -tcpProxies lists it"
)
_UPGRADE_NOTES: Final = {
    "in_progress": "not every node is known to run the new version; see sprawlctl cluster",
    "pending": "not finalized, so it can still be rolled back; finalize it with: "
    "sprawlctl cluster upgrade",
}


class _Problem(Struct, frozen=True):
    code: str
    severity: str
    node_id: str | None
    detail: str
    action: str

    @property
    def identity(self) -> tuple[str, str | None, str]:
        """The parts that are equal in every node's report of this problem."""
        # The detail of a limit's or a job's problem starts with its name.
        is_named = self.code in ("limit_nearly_reached", "quota_nearly_reached", "job_failing")
        return self.code, self.node_id, self.detail.partition(" ")[0] if is_named else ""


class _Cluster(Struct):
    problems: list[_Problem]
    upgrade: str = "none"
    rehearsal: bool = False


class _Caller(Struct):
    authentication: bool = False


class _Usage(Struct):
    cpu_usage: float
    memory_usage: float


class _Health(Struct):
    """A ``/health`` response. Only a caller with the monitor right gets more than the status."""

    status: str = "ok"
    system_health: _Usage | None = None
    problems: tuple[_Problem, ...] = ()

    def reasons(self) -> Iterator[str]:
        if self.status == "critical":
            yield "most voting members are down or unreachable"
        elif self.status == "warning":
            used = self.system_health
            values = f" (CPU {used.cpu_usage:.0f}%, memory {used.memory_usage:.0%})" if used else ""
            yield f"high CPU or memory usage on its host{values}"


def _join_problem_codes(problems: Iterable[_Problem]) -> str:
    return ", ".join(dict.fromkeys(problem.code for problem in problems))


async def _with_names(client: Client, problems: list[_Problem]) -> list[_Problem]:
    """Replace the topic and producer ids in ``problems`` with the names that the caller may list."""
    names = {found[1]: found[0] for one in problems for found in _TOPIC_ID.finditer(one.detail)}
    if names:
        with suppress(SprawlError):
            async for topic in client.topics().list():
                if topic.topic_id in names:
                    names[topic.topic_id] = f"topic {topic.name}"
    details = await with_transaction_names(client, [one.detail for one in problems])
    return [
        structs.replace(one, detail=_TOPIC_ID.sub(lambda found: names[found[1]], detail))
        for one, detail in zip(problems, details, strict=True)
    ]


async def _get_health(client: Client) -> _Health:
    try:
        return read(await client.get("/health?detailed=true"), _Health)
    except SprawlError as error:
        # A critical node sends its report with status 503.
        if error.members.get("status") != "critical":
            raise
        return read(error.members, _Health)


class _Report:
    """The results of all checks. ``status`` is the exit status of the first failure."""

    def __init__(self, ignored: Iterable[str]) -> None:
        self.status = exits.OK
        self._tolerated = _ADVISORY_CODES.union(ignored)
        self._rows: list[dict[str, object]] = []
        self._problems: dict[tuple[str, str | None, str], _Problem] = {}
        self._consumers: dict[str, ConsumerWarnings] = {}

    def _add_check_result(self, url: str, check: str, status: object, detail: str = "") -> None:
        self._rows.append({"node": url, "check": check, "status": status, "detail": detail})

    def _add_failed_check(self, url: str, check: str, error: SprawlError) -> None:
        self._add_check_result(url, check, "failed", error.detail)
        self.status = self.status or exits.status_of(error)

    async def check_health(self, url: str, client: Client, *, with_problems: bool) -> None:
        try:
            found = await _get_health(client)
        except SprawlError as error:
            self._add_failed_check(url, "health", error)
            return
        reasons = list(found.reasons())
        if with_problems and found.problems:
            reasons.append(
                f"cluster problems: {_join_problem_codes(found.problems)}; run sprawlctl doctor"
            )
        is_critical = found.status == "critical"
        self._add_check_result(
            url, "health", "failed" if is_critical else found.status, "; ".join(reasons)
        )
        if is_critical:
            self.status = self.status or exits.FAILED

    async def check_endpoint(self, url: str, check: str, request: Awaitable[object]) -> None:
        try:
            body = await request
        except SprawlError as error:
            self._add_failed_check(url, check, error)
        else:
            self._add_check_result(
                url, check, body.get("status", "ok") if isinstance(body, dict) else "ok"
            )

    async def check_fencing(self, url: str, client: Client) -> None:
        # This is a property of the store that no operator can repair, so it does not fail the run.
        if warning := await fencing_warning(client):
            self._add_check_result(url, "fencing", "warning", warning)

    async def check_cluster(self, url: str, client: Client) -> None:
        try:
            response = await client.get("/v1/cluster?load=true")
            cluster = read(response, _Cluster)
        except SprawlError as error:
            self._add_failed_check(url, "cluster", error)
            return
        if cluster.rehearsal:
            self._add_check_result(url, "rehearsal", "warning", REHEARSAL_NOTE)
        # The procedure waits for this command after each restart, so an upgrade must not fail it.
        if note := _UPGRADE_NOTES.get(cluster.upgrade):
            self._add_check_result(url, "upgrade", "warning", note)
        if problems := cluster.problems:
            has_failed = any(one.code not in self._tolerated for one in problems)
            status = "failed" if has_failed else "warning"
            self._add_check_result(url, "cluster", status, _join_problem_codes(problems))
            named = await _with_names(client, problems)
            self._problems |= {one.identity: one for one in named}
            if has_failed:
                self.status = self.status or exits.FAILED
        else:
            self._add_check_result(url, "cluster", "ok")
        try:
            if expiry := _check_certificates(response, time.time()):
                self._add_check_result(url, "certificates", *expiry)
            if summary := compare_rules(response):
                self._add_check_result(url, "rules", "ok", summary)
        except SprawlError as error:
            if isinstance(error, Conflict) and "rules" in self._tolerated:
                self._add_check_result(url, "rules", "warning", error.detail)
            else:
                self._add_failed_check(url, "rules", error)

    async def check_consumers(self, url: str, client: Client, kind: str) -> None:
        # Any node reports on the whole cluster. A stuck queue is no broker fault, so it only warns.
        if kind in self._consumers:
            return
        # The check "topics" only lists them.
        check = "retention" if kind == "topic" else f"{kind}s"
        try:
            self._consumers[kind] = await fetch_warnings(client, kind)
        except SprawlError as error:
            status, detail = "unknown", error.detail
        else:
            status, detail = self._consumers[kind].summarize()
        if kind == "topic" and any(one.code == _KEPT_JOBS_CODE for one in self._problems.values()):
            status, detail = "warning", "; ".join(filter(None, (_KEPT_JOBS_CODE, detail)))
        self._add_check_result(url, check, status, detail)

    async def check_mirrors(self, url: str, client: Client) -> None:
        # A stopped copier is no broker fault either. Other checks report a failed node.
        with suppress(SprawlError):
            summary, warnings = await fetch_mirror_warnings(client)
            if summary:
                self._add_check_result(url, "mirrors", "warning" if warnings else "ok", summary)
            for code, detail, action in warnings:
                problem = _Problem(code, "warning", None, detail, action)
                self._problems[problem.identity] = problem

    async def check_schedules(self, url: str, client: Client) -> None:
        with suppress(SprawlError):
            if detail := await describe_failing_schedules(client):
                self._add_check_result(url, "schedules", "warning", "schedule_failing")
                action = "Correct the cause and put the schedule again, or delete it."
                problem = _Problem("schedule_failing", "warning", None, detail, action)
                self._problems[problem.identity] = problem

    async def check_job_batches(self, url: str, client: Client) -> None:
        with suppress(SprawlError):
            if detail := await describe_held_job_batches(client):
                self._add_check_result(url, "job batches", "warning", "job_batch_held")
                action = "Run sprawlctl batch show, and correct the cause or cancel the job batch."
                problem = _Problem("job_batch_held", "warning", None, detail, action)
                self._problems[problem.identity] = problem

    async def check_access(self, url: str, client: Client) -> None:
        with suppress(SprawlError):
            caller = read(await client.get("/v1/whoami"), _Caller)
            if not caller.authentication:
                self._add_check_result(url, "access", "warning", _NO_AUTHENTICATION)

    def print(self, output: str) -> None:
        problems = self._problems.values()
        if output != "table":
            warnings = [row for one in self._consumers.values() for row in one.rows()]
            out.rows([*self._rows, *map(_problem_row, problems), *warnings], output)
            return
        out.rows(self._rows, output)
        for one in problems:
            where = "" if one.node_id is None else f" on {one.node_id}"
            text = f"\n{one.severity.upper()} {one.code}{where}: {one.detail}\n  {one.action}"
            out.line(out.escaped(text))
        for consumers in self._consumers.values():
            consumers.print()


def _problem_row(problem: _Problem) -> dict[str, object]:
    return {
        "node": problem.node_id,
        "check": problem.code,
        "status": problem.severity,
        "detail": problem.detail,
        "action": problem.action,
    }


@click.command()
@nodes_option
@output_option
def health(nodes: tuple[str, ...], output: str) -> None:
    """Check the health of each node; exit 1 if one is unhealthy."""
    run(_run_checks(nodes, output, is_thorough=False))


@click.command()
@click.option(
    "--ignore",
    "ignored",
    metavar="CODE",
    multiple=True,
    help='Report this problem code, or "rules" for differing access rules, without failing. '
    "Use it during a rolling restart that resolves the problem. Repeatable.",
)
@nodes_option
@output_option
def doctor(ignored: tuple[str, ...], nodes: tuple[str, ...], output: str) -> None:
    """Check the whole cluster; exit 1 on a problem and say what to do.

    One node's URL is enough. It finds dead nodes, under-replicated or leaderless slots, nearly full
    disks, an unreachable bucket, nearly reached limits, and members with different access rules.
    It also warns about stuck subscriptions and consumer groups, topics that keep finished jobs
    without a bound, failing schedules, held job batches, mirrors that are not being copied, an
    upgrade that is not finalized, and certificates that expire within 14 days. These warnings do
    not change the exit status.
    """
    run(_run_checks(nodes, output, is_thorough=True, ignored=ignored))


async def _run_checks(
    nodes: tuple[str, ...], output: str, *, is_thorough: bool, ignored: Iterable[str] = ()
) -> int:
    report = _Report(ignored)
    for url in nodes:
        async with Client(url, tries_max=1, timeout_s=10) as client:
            await report.check_health(url, client, with_problems=not is_thorough)
            if is_thorough:
                for check, path in _PATHS.items():
                    await report.check_endpoint(url, check, client.get(path))
                await report.check_fencing(url, client)
                await report.check_cluster(url, client)
                for kind in PATH_BY_KIND:
                    await report.check_consumers(url, client, kind)
                await report.check_mirrors(url, client)
                await report.check_schedules(url, client)
                await report.check_job_batches(url, client)
                await report.check_access(url, client)
    report.print(output)
    return report.status


class _Tier(Struct):
    warning: str | None = None


class _Tiers(Struct):
    tiers: tuple[_Tier, ...] = ()


async def fencing_warning(client: Client) -> str:
    """Return the node's warning that bucket fencing is not atomic, or an empty string."""
    try:
        tiers = read(await client.get("/v1/tiers"), _Tiers).tiers
    except SprawlError:
        # The check of /store reports a node that does not describe its tiers.
        return ""
    return next((tier.warning for tier in tiers if tier.warning), "")


class _Load(Struct):
    rules_digest: str = ""
    certificate_expires_at_s: int | None = None


class _Member(Struct):
    node_id: str
    load: _Load | None = None


class _Membership(Struct):
    members: list[_Member]


def _check_certificates(cluster: object, now_s: float) -> tuple[str, str] | None:
    """Return the status and detail for a ``/v1/cluster?load`` response, or None without TLS."""
    left_s = {
        member.node_id: member.load.certificate_expires_at_s - now_s
        for member in read(cluster, _Membership).members
        if member.load is not None and member.load.certificate_expires_at_s is not None
    }
    if not left_s:
        return None
    first_s = min(left_s.values())
    expiry = f"expires in {approximate_duration(first_s)}" if first_s > 0 else "has expired"
    if due := sorted(name for name, seconds in left_s.items() if seconds < _CERTIFICATE_WARNING_S):
        return "warning", f"the first {expiry}; renew on {', '.join(due)}"
    return "ok", f"the first {expiry}"


def compare_rules(cluster: object) -> str:
    """Describe the rules in a ``/v1/cluster?load`` response, or return "" if there are none.

    Raises Conflict if they differ between members.
    """
    members = read(cluster, _Membership).members
    groups = defaultdict[str, list[str]](list)
    for member in members:
        if member.load is not None:
            groups[member.load.rules_digest].append(member.node_id)
    if not any(groups):
        return ""
    parts = [f"{key or 'no authentication'} on {', '.join(ids)}" for key, ids in groups.items()]
    if silent := [member.node_id for member in members if member.load is None]:
        parts.append(f"no response from {', '.join(silent)}")
    if len(groups) > 1:
        raise Conflict(
            f"access rules differ: {'; '.join(parts)}; "
            "give every node the same auth file and JWT settings "
            "(during a rolling restart, pass --ignore rules)"
        )
    return "; ".join(parts)
