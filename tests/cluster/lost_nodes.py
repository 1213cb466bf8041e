"""Lose nodes permanently, and remove them by force."""

import json

from tests.support.api.calls import ask
from tests.support.nodes.sharded import slot_rows
from tests.support.nodes.sprawlctl import run_ctl
from tests.support.polling import until


def force(node, name):
    done = run_ctl("cluster", "remove", name, "--force", "--yes", "-n", node.url, "-o", "json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def lose(lost, observer):
    for node in lost:
        node.kill()
    names = {node.name for node in lost}
    members = lambda: ask(observer, "/v1/cluster")["members"]  # noqa: E731
    until(lambda: {m["node_id"] for m in members() if m["liveness"] == "dead"} == names)


def until_replicated(survivors):
    names = {node.name for node in survivors}

    def is_replicated(row):
        return row["leader"] and len(row["replicas"]) == min(3, len(names))

    for node in survivors:
        until(lambda node=node: all(map(is_replicated, slot_rows(node))), timeout_s=240)
        assert {m["node_id"] for m in ask(node, "/v1/cluster")["members"]} == names
