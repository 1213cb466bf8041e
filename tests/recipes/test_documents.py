"""Run the document service in ``examples/documents``, and the commands of its README."""

import importlib
import shutil
import sys
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest

from sprawl.testing import TaskHarness
from tests.support.nodes.process import NodeProcess
from tests.support.programs.browser import open_browser
from tests.support.programs.child_process import ROOT, Program, wait_for
from tests.support.programs.transcript import Command, Session, parse_steps

EXAMPLE = ROOT / "examples/documents"
# The first run of each step's function, and of each child, kills its process.
KILLING_WORKER = """
import functools, os, signal
from pathlib import Path
import documents

def killing(function):
    @functools.wraps(function)
    def run(*args, **kwargs):
        call = repr([function.__name__, *args, *kwargs.values()]) + "\\n"
        is_first = call not in Path("calls").read_text()
        with Path("calls").open("a") as calls:
            calls.write(call)
        if is_first:
            os.kill(os.getpid(), signal.SIGKILL)
        return function(*args, **kwargs)
    return run

documents.read_pages = killing(documents.read_pages)
documents.set_state = killing(documents.set_state)
documents.count_words.function = killing(documents.count_words.function)
app = documents.app
"""


@pytest.fixture
def documents(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(EXAMPLE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["documents.py", "init"])
    module = importlib.import_module("documents")
    module.main()
    yield module
    module.app.close()


def save(documents, name, lines_count):
    with documents.transaction() as connection:
        documents.save(connection, name, "".join(f"line {one}\n" for one in range(lines_count)))


@pytest.mark.long
@pytest.mark.timeout(600)
def test_readme_prints_the_documented_output(tmp_path):
    with closing(Session(tmp_path)) as session:
        for name in ("documents.py", "page.html"):
            shutil.copy(EXAMPLE / name, session.workspace.directory)
        for step in (Command("sprawl"), *parse_steps((EXAMPLE / "README.md").read_text())):
            session.perform(step)


def test_an_edit_replaces_the_job_that_waits_for_an_approval(documents):
    with TaskHarness(documents.app) as harness:
        save(documents, "acme/report", 0)
        harness.advance(3600)
        assert documents.list_documents() == ["acme/report revision 1: 0 words, in review"]
        for lines_count in range(101, 111):
            save(documents, "acme/report", lines_count)
        harness.advance(3600)
        documents.process.job("acme/report").signal("approved", "ada")
        harness.run()
    assert documents.list_documents() == ["acme/report revision 11: 220 words, approved by ada"]
    states = Counter(job.state for job in harness.jobs if job.task == "process")
    assert states == {"replaced": 10, "acknowledged": 1}


def test_rolled_back_edit_leaves_no_job(documents):
    with documents.transaction() as connection:
        documents.save(connection, "acme/report", "draft")
        connection.rollback()
        assert connection.execute("SELECT * FROM sprawl_outbox").fetchall() == []
    assert documents.list_documents() == []


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.needs("chromium", "chromedriver")
def test_a_worker_that_is_killed_in_every_step_repeats_no_finished_one(
    documents, tmp_path, monkeypatch, capsys
):
    Path("killing.py").write_text(KILLING_WORKER)
    Path("calls").touch()
    relay = ["-m", "sprawl.outbox", "relay", "--database", "sqlite:///documents.db"]
    worker = ["-m", "sprawl.tasks", "killing:app", "--concurrency", "1"]
    with NodeProcess(tmp_path / "data", tmp_path / "log", {"SPRAWL_CORS_ORIGINS": "*"}) as node:
        node.start()
        monkeypatch.setenv("SPRAWL_URL", node.url)
        variables = {"SPRAWL_URL": node.url, "PYTHONPATH": str(EXAMPLE)}
        with (
            Program("env", "-C", tmp_path, sys.executable, *relay, **variables),
            Program("env", "-C", tmp_path, sys.executable, *worker, **variables),
            open_browser(tmp_path / "browser") as browser,
        ):
            save(documents, "acme/report", 120)
            reviewed = "revision 1: 240 words, in review"
            expected = [f"acme/report {reviewed}"]
            wait_for(lambda: documents.list_documents() == expected, documents.list_documents)
            for words in (["page"], ["approve", "ada"]):
                monkeypatch.setattr(
                    sys, "argv", ["documents.py", words[0], "acme/report", *words[1:]]
                )
                documents.main()
                if words == ["page"]:
                    Path("report.html").write_text(capsys.readouterr().out)
                    browser.get((tmp_path / "report.html").as_uri())
            lines = [reviewed, "revision 1: 240 words, approved by ada", "the job is acknowledged"]

            def shown():
                return browser.execute_script("return document.body.innerText").splitlines()

            wait_for(lambda: shown() == lines, shown)
    # Three steps and three pages were each killed once, and finished once.
    assert list(Counter(Path("calls").read_text().splitlines()).values()) == [2] * 6
