"""Helpers for tests of ``sprawlctl backup``."""

import json
from unittest.mock import patch

from sprawl.backup import create
from sprawl.backup.client import BackupClient
from sprawl.cloud.tools.progress import Progress
from sprawl.system.clock import SystemClock
from tests.support.api.calls import ask
from tests.support.nodes.sprawlctl import run_ctl
from tests.support.polling import until


def sprawlctl(*words, status=0, **options):
    done = run_ctl(*words, **options)
    assert done.returncode == status, done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return done


def create_backup(node, backup, *more):
    done = sprawlctl("backup", "create", backup, "-n", node.url, "-o", "json", *more)
    return json.loads(done.stdout)


def create_backup_with_hook(node, backup, before):
    """Back up in this process, and call ``before(step, fields)`` ahead of each request.

    Return the progress lines that report a retry.
    """
    call, clock, lines = BackupClient.call, SystemClock(), []

    def call_after_hook(client, response_type, step, **fields):
        before(step, fields)
        return call(client, response_type, step, **fields)

    with patch.object(BackupClient, "call", call_after_hook):
        progress = Progress(lines.append, clock)
        create.create_backup(node.url, backup, progress, clock, skip_damaged=False)
    return [line for line in lines if line.startswith("Retrying")]


def restore_and_start(node, backup, *more):
    """Restore into the directory of a node that is not running, and start it."""
    target = ("--path", node.directory, "--bindPort", node.bind_port)
    mode = () if "--rehearse" in more else ("--take-over",)
    sprawlctl("backup", "restore", backup, *mode, *target, *more)
    node.start()
    return node


def move_to(tier, node, topic):
    """Move all of a node's messages to a tier and wait until they are there."""
    sprawlctl("tier", "move", topic, "--to", tier, "-n", node.url)

    def is_moved():
        tiers = ask(node, "/v1/tiers")["tiers"]
        return [row["tier"] for row in tiers if row["messages"]] == [tier]

    until(is_moved)
