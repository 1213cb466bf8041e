"""A dry run that reaches a node of the previous release changes nothing."""

from contextlib import closing
from functools import partial

import httpx
import pytest

from tests.compat.builds import release, with_release
from tests.compat.versions import CURRENT, PREVIOUS, ReleaseNodes, restart_with, until_healthy
from tests.support.api.calls import ask, call, retry_unavailable, store
from tests.support.nodes.sprawlctl import ctl

__all__ = ["release"]

pytestmark = [pytest.mark.long, pytest.mark.needs("older-revision"), with_release(PREVIOUS)]

NAMES = [f"queue{number}" for number in range(8)]


def test_dry_runs_change_nothing_in_a_mixed_cluster(tmp_path, release):
    with closing(ReleaseNodes(tmp_path, release)) as nodes:
        for number in range(3):
            nodes.make(f"n{number}", *nodes.all[:1], SPRAWL_ENABLE_AI="false").spawn()
        old, _, new = cluster = list(nodes.all)
        until_healthy(cluster)
        for name in NAMES:
            call(old, "PUT", f"subscriptions/{name}", topics=[name], **{"from": "earliest"})
            call(old, "PUT", f"schedules/{name}", topic=name, cron="0 0 29 2 *")
            for _ in range(3):
                store(old, name, "job")
            call(old, "POST", f"consumer-groups/{name}/offsets:reset", to="earliest", topic=name)
        restart_with(CURRENT, new, cluster)

        statuses = set()
        for name in NAMES:
            for method, path, body in (
                ("POST", f"v1/subscriptions/{name}:seek", {"from": "latest"}),
                ("PUT", f"v1/subscriptions/{name}-new", {"topics": [name]}),
                ("DELETE", f"v1/subscriptions/{name}", None),
                ("DELETE", f"v1/schedules/{name}", None),
                ("DELETE", f"v1/consumer-groups/{name}", None),
                ("POST", f"v1/topics/{name}:purge", None),
                ("DELETE", f"v1/topics/{name}", None),
            ):
                url = f"{new.url}/{path}?dry_run=true"
                response = retry_unavailable(
                    partial(httpx.request, method, url, json=body, timeout=60)
                )
                statuses.add(response.status_code)
                assert response.status_code == 400 or response.json()["effects"], response.text
        assert statuses == {200, 400}

        edits = [
            ctl(new, "topic", "edit", name, "--retention-count", "1", "--dry-run") for name in NAMES
        ]
        assert all("unknown" in one.stdout and "(backlog 3)" in one.stdout for one in edits)
        assert any("the effect on consumer groups is unknown" in one.stdout for one in edits)
        for command in ("subscription seek queue0 latest", "topic delete queue0"):
            done = ctl(old, *command.split(), "--dry-run")
            assert done.returncode == 0
            assert "Effects:\n" in done.stdout

        assert len(ask(new, "/v1/subscriptions")["subscriptions"]) == len(NAMES)
        assert len(ask(new, "/v1/schedules")["schedules"]) == len(NAMES)
        for name in NAMES:
            assert ask(new, f"/v1/subscriptions/{name}")["backlog"] == 3
            assert ask(new, f"/v1/consumer-groups/{name}")["lag"] == 3
