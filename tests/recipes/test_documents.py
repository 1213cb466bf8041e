"""Run the document service in ``examples/documents``, and the commands of its README."""

import importlib
import shutil
import sys
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from types import ModuleType

import pytest

from sprawl.client.sync import Client
from sprawl.testing import Node
from tests.support.programs.child_process import ROOT, Program, wait_for
from tests.support.programs.transcript import Command, Session, parse_steps

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

EXAMPLE = ROOT / "examples/documents"


@pytest.fixture
def client(node: Node) -> Iterator[Client]:
    with Client(node.url) as client:
        yield client


@pytest.fixture
def app(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(EXAMPLE)
    monkeypatch.chdir(tmp_path)
    app = importlib.import_module("documents")
    app.initialize(client)
    return app


@contextmanager
def run_service(node: Node) -> Iterator[None]:
    """Run the relay and a worker on the database in the current directory."""
    relay = ["-m", "sprawl.outbox", "relay", "--database", "sqlite:///documents.db"]
    with ExitStack() as stack:
        for arguments in (relay, [EXAMPLE / "documents.py", "work"]):
            command = ["env", "-C", Path.cwd(), sys.executable, *arguments]
            stack.enter_context(Program(*command, SPRAWL_URL=node.url))
        yield


def save(app: ModuleType, tenant: str, lines: int) -> None:
    with app.transaction() as connection:
        app.save(connection, tenant, "report", "two words\n" * lines)


def wait_for_documents(app: ModuleType, *expected: str) -> None:
    wait_for(lambda: app.list_documents() == list(expected), app.list_documents)


def batch_ids(client: Client) -> list[str]:
    return [batch.id for batch in client.job_batches().list()]


def test_readme_prints_the_documented_output(tmp_path: Path) -> None:
    with closing(Session(tmp_path)) as session:
        shutil.copy(EXAMPLE / "documents.py", session.workspace.directory)
        for step in (Command("sprawl"), *parse_steps((EXAMPLE / "README.md").read_text())):
            session.perform(step)


def test_burst_of_edits_is_processed_once(app: ModuleType, node: Node, client: Client) -> None:
    with run_service(node):
        save(app, "acme", 0)
        wait_for_documents(app, "acme/report revision 1: 0 words")
        for lines in range(101, 111):
            save(app, "acme", lines)
        wait_for_documents(app, "acme/report revision 11: 220 words")
    assert sorted(batch_ids(client)) == ["document-1-revision-1", "document-1-revision-11"]


def test_rolled_back_edit_leaves_no_job(app: ModuleType) -> None:
    with app.transaction() as connection:
        app.save(connection, "acme", "report", "draft")
        connection.rollback()
        assert connection.execute("SELECT * FROM sprawl_outbox").fetchall() == []
    assert app.list_documents() == []


def test_suspended_tenant_waits_alone(app: ModuleType, node: Node, client: Client) -> None:
    client.subscriptions().set_key("pages", "acme", **app.PLANS["suspended"])
    save(app, "acme", 500)
    app.split(client, 1)
    save(app, "globex", 60)
    finished = "globex/report revision 1: 120 words"
    with run_service(node):
        wait_for_documents(app, "acme/report revision 1: pending", finished)
        assert client.job_batches().get("document-1-revision-1").counts.pending == 10
        client.subscriptions().set_key("pages", "acme", **app.PLANS["free"])
        wait_for_documents(app, "acme/report revision 1: 1000 words", finished)


def test_repeated_and_outdated_jobs_do_not_change_the_count(
    app: ModuleType, client: Client
) -> None:
    save(app, "acme", 1)
    save(app, "acme", 2)
    for _ in range(2):
        app.split(client, 1)
        app.count_page(1, 2, 1, "two words\ntwo words")
        app.assemble(1, 2)
        app.count_page(1, 1, 1, "two words")
        app.assemble(1, 1)
    assert app.list_documents() == ["acme/report revision 2: 4 words"]
    assert batch_ids(client) == ["document-1-revision-2"]
