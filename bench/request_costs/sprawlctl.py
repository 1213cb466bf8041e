"""The commands of ``sprawlctl``. They run in this process, so the times exclude Python's startup."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Timer
from typing import Final

import click
import orjson

from bench.api_node import TIMEOUT_S, ApiNode
from bench.request_costs.objects import JOB, Objects
from bench.request_costs.timing import (
    NEEDS_BUCKET,
    NEEDS_CLUSTER,
    NEEDS_MIRROR,
    NEEDS_REDRIVE,
    NEEDS_WORKER,
    Case,
    Interface,
    Send,
)
from sprawl.cli.ctl.app import main, root

_ARGUMENTS: Final = {
    "pub": "t 0",
    "sub": "t --from earliest --count 1",
    "pull": "{subscription} --count 1",
    **{f"message {one}": "{job}" for one in ("status", "timeline", "get", "explain")},
    **{f"message {one}": "{finished_job}" for one in ("wait", "result", "output")},
    "message signal": "{job} s",
    "message cancel": "{job} --yes",
    "message promote": "{delayed_job}",
    "topic show": "t",
    "topic create": "{new}",
    "topic edit": "{topic} --partitions 2 --yes",
    "topic delete": "{topic} --yes",
    "topic undelete": "{deleted_topic} --yes",
    "topic purge": "{topic} --yes",
    **{f"subscription {one}": "t" for one in ("show", "messages", "retry", "workers", "key ls")},
    "subscription key set": "t {new} --max-in-flight 1",
    "subscription key reset": "t k",
    "subscription create": "{new} unused",
    "subscription edit": "{subscription} --max-attempts 3",
    "subscription seek": "{subscription} latest --yes",
    "subscription pause": "{subscription}",
    "subscription resume": "{subscription}",
    "subscription delete": "{subscription} --yes",
    "batch submit": "{new} batch.json",
    "batch show": "{batch}",
    "batch wait": "{ended_batch}",
    "batch cancel": "{batch} --yes",
    "batch resume": "{batch}",
    "batch delete": "{ended_batch} --yes",
    "schedule create": "{new} t 0 --every 24h",
    **{f"schedule {one}": "{schedule}" for one in ("show", "pause", "resume", "run")},
    "schedule delete": "{schedule} --yes",
    "group show": "{group}",
    "group reset": "{group} latest --yes",
    "group delete": "{group} --yes",
    "group delete-offsets": "{group} --topic t --yes",
    "dlq ls": "{failed_subscription}",
    "dlq show": "{dead_letter}",
    **{f"dlq {one}": "{failed_subscription} --yes" for one in ("redrive", "purge", "replay")},
    "dlq status": "{redriven_subscription}",
    "transaction show": "{transaction}",
    "transaction abort": "{transaction} --yes",
    "token create": "{new} --read t",
    "token show": "{user}",
    "token edit": "{user} --read q --yes",
    "token rotate": "{user} --yes",
    "token revoke": "{user} --yes",
    "cluster accept-data-loss": "--yes",
    "top": "--count 1",
    "publish": "--topic t --message 0",
}
"""The arguments of each command that needs some."""

_LOCAL: Final = "sends no request"
_LOAD: Final = "sends many requests"
_NOT_TIMED: Final = {
    **dict.fromkeys(("secure", "key", "context", "completion", "help"), _LOCAL),
    **dict.fromkeys(("bench", "backup", "test", "subscribe", "token import"), _LOAD),
    **{f"cluster {one}": NEEDS_CLUSTER for one in ("remove", "drain", "decommission")},
    **{f"tier {one}": NEEDS_BUCKET for one in ("move", "fork", "verify", "restore", "query")},
    "tier accept-empty-bucket": NEEDS_BUCKET,
    "mirror": NEEDS_MIRROR,
    "request": NEEDS_WORKER,
    "dlq cancel": NEEDS_REDRIVE,
}


@contextmanager
def interface(node: ApiNode) -> Iterator[Interface]:
    with TemporaryDirectory(prefix="sprawl-bench-") as folder:
        batch = Path(folder, "batch.json")
        batch.write_bytes(orjson.dumps({"subscription": "t", "jobs": [JOB] * 3, "then": JOB}))
        options = ["--nodes", f"http://127.0.0.1:{node.port}", "--token", node.token]

        def prepare(name: str, objects: Objects) -> Send:
            words = f"{name} {_ARGUMENTS.get(name, '')}".format_map(objects).split()
            words = [str(batch) if one == batch.name else one for one in words]
            return partial(_run, [*words, *options], Path(folder, "output"))

        cases: dict[str, Case | str] = {
            name: _NOT_TIMED.get(name) or partial(prepare, name) for name in _commands(root, "")
        }
        yield Interface("pub", cases)


def _commands(group: click.Group, path: str) -> Iterator[str]:
    for name, command in group.commands.items():
        if command.hidden:
            continue
        own = f"{path} {name}".strip()
        is_group = isinstance(command, click.Group) and own not in _NOT_TIMED
        if not is_group or command.invoke_without_command:
            yield own
        if is_group:
            yield from _commands(command, own)


def _run(words: list[str], output: Path) -> float:
    # A command that hangs gets Ctrl-C, and fails with status 130.
    (interrupt := Timer(TIMEOUT_S, os.kill, (os.getpid(), signal.SIGINT))).start()
    with output.open("w") as file, redirect_stdout(file), redirect_stderr(file):
        started_s = time.perf_counter()
        try:
            status = main(words)
            latency_s = time.perf_counter() - started_s
        finally:
            interrupt.cancel()
    assert status == 0, (status, output.read_text())
    return latency_s
