"""A new user never resumes the schedules of an earlier one that had its name."""

import json
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

from sprawl.security.auth_file import create_token, revoke_token, rotate_token
from sprawl.security.principal import Principal
from sprawl.security.rules import hash_token
from tests.support.api.calls import retry_unavailable
from tests.support.kafka import acls
from tests.support.kafka.nodes import connect
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.process import NodeProcess
from tests.support.nodes.sharded import start_sharded
from tests.support.nodes.sprawlctl import run_ctl
from tests.support.polling import until
from tests.support.security.users import Admin, login_status, send

pytestmark = pytest.mark.long

ANN: Final = Principal("ann", publish=("jobs",))
PATH: Final = "/v1/schedules/report"


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[Nodes]:
    with closing(Nodes(tmp_path)) as made:
        yield made


@pytest.fixture
def admin(tmp_path: Path) -> Admin:
    return Admin(tmp_path)


def run_schedule(admin: Admin, node: NodeProcess, token: str, path: str = PATH) -> None:
    """Write a schedule, and wait for two more of its occurrences."""
    body = {"topic": "jobs", "every_s": 1}
    written = retry_unavailable(lambda: send(node, token, "PUT", path, body)).json()
    until(lambda: admin.call(node, "GET", path)["published"] >= written["published"] + 2)


def check_stopped(admin: Admin, node: NodeProcess, token: str) -> None:
    """Check that the schedule waits for the new user to write it."""
    until(lambda: login_status(node, token) == 200)
    published = admin.call(node, "GET", PATH)["published"]
    run_schedule(admin, node, token, f"{PATH}-new")
    stopped = admin.call(node, "GET", PATH)
    assert (stopped["published"], stopped["owner"]) == (published, "ann")
    assert "revoked" in stopped["error"]
    run_schedule(admin, node, token)


def test_a_line_that_was_deleted_while_the_node_was_stopped(nodes: Nodes, admin: Admin) -> None:
    token = create_token(admin.file, ANN)
    run_schedule(admin, node := nodes.start("n", **admin.settings()), token)
    node.stop()
    revoke_token(admin.file, "ann")
    node.start()
    until(lambda: admin.call(node, "GET", PATH)["error"])
    with admin.file.open("a") as file:
        file.write(f"token ann publish=jobs sha256={hash_token('second')}\n")
    check_stopped(admin, node, "second")

    options = ("--nodes", node.url, "--token", admin.token)
    assert " ann " in run_ctl("schedule", "ls", *options).stdout
    shown = run_ctl("schedule", "show", "report", "-o", "json", *options).stdout
    assert json.loads(shown)["owner"] == "ann"


@pytest.mark.parametrize("has_id", [True, False])
def test_a_stopped_node_tells_a_new_token_from_a_rotated_one(
    nodes: Nodes, admin: Admin, has_id: bool
) -> None:
    token = create_token(admin.file, ANN)
    if not has_id:
        admin.file.write_text(re.sub(r" # id=\w+", "", admin.file.read_text()))
    run_schedule(admin, node := nodes.start("n", **admin.settings()), token)
    node.stop()
    rotate_token(admin.file, "ann", overlap_end_s=None)
    node.start()
    published = admin.call(node, "GET", PATH)["published"]
    until(lambda: admin.call(node, "GET", PATH)["published"] > published)

    node.stop()
    revoke_token(admin.file, "ann")
    token = create_token(admin.file, ANN)
    node.start()
    check_stopped(admin, node, token)


def test_a_user_whose_password_was_deleted_with_kafkas_api(nodes: Nodes, admin: Admin) -> None:
    node = nodes.start("n", **admin.settings())
    run_schedule(admin, node, admin.create(node, "ann", publish=["jobs"], scram=True))
    with connect(node) as wire:
        wire.login(admin.token)
        for mechanism in (1, 2):
            wire.call(acls.ALTER_SCRAM, 0, {"deletions": [{"name": "ann", "mechanism": mechanism}]})
    check_stopped(admin, node, admin.create(node, "ann", publish=["jobs"]))


def test_a_removal_that_no_leader_has_seen(nodes: Nodes, admin: Admin) -> None:
    token, settings = create_token(admin.file, ANN), admin.settings()
    del settings["SPRAWL_KAFKA_PORT"]
    headers = {"Authorization": f"Bearer {admin.token}"}
    *running, absent = cluster = start_sharded(nodes, 3, headers=headers, **settings)
    run_schedule(admin, node := running[0], token)
    for one in cluster:
        one.kill()
    revoke_token(admin.file, "ann")
    for one in running:
        one.spawn()
    until(node.is_ready)
    admin.create(node, "bob", publish=["jobs"])

    # The third node's auth file could be newer, so the leader cannot mark the schedule yet.
    rejected = send(node, admin.token, "POST", "/v1/users", {"name": "ann", "publish": ["jobs"]})
    assert (rejected.status_code, "schedule 'report'" in rejected.text) == (503, True)
    absent.start()
    check_stopped(admin, node, admin.create(node, "ann", publish=["jobs"]))
