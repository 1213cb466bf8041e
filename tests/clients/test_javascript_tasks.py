"""The types of TypeScript's tasks, and the manual's example in which each language calls the other."""

import json
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from sprawl.tasks import App, ChildFailed, current_job
from sprawl.testing import Node
from tests.clients.drivers import JAVASCRIPT
from tests.support.polling import TIMEOUT_S
from tests.support.programs.child_process import Program
from tests.support.programs.shell import ROOT
from tests.support.programs.transcript import Session, parse_steps
from tests.tasks.workers import running

pytestmark = [JAVASCRIPT, pytest.mark.long]
TOOLS = ROOT / "clients/js/node_modules"


def install(project, directory):
    shutil.copytree(
        project / "node_modules/sprawl-client", directory / "node_modules/sprawl-client"
    )
    (directory / "node_modules/@types").symlink_to(TOOLS / "@types")
    (directory / "package.json").write_text('{"type": "module"}')


def check_types(directory, compiler):
    options = {"module": "nodenext", "strict": True, "noEmit": True, "skipLibCheck": True}
    options |= {"allowImportingTsExtensions": True, "types": ["node"]}
    (directory / "tsconfig.json").write_text(json.dumps({"compilerOptions": options}))
    subprocess.run([TOOLS / ".bin" / compiler], cwd=directory, check=True, timeout=240)


@pytest.mark.parametrize("compiler", ["tsc", "tsc6"])
def test_compiler_rejects_wrong_arguments_and_infers_results(project, tmp_path, compiler):
    install(project, tmp_path)
    shutil.copy(Path(__file__).with_name("task_types.ts"), tmp_path)
    check_types(tmp_path, compiler)


def test_manual_calls_tasks_across_languages(project, tmp_path):
    text = (ROOT / "docs/reference/tasks.md").read_text()
    section = text.split("\n## TypeScript\n")[1].split("\n## ")[0]
    with Node(tmp_path / "node") as node, closing(Session(tmp_path)) as session:
        session.workspace.environment["SPRAWL_URL"] = node.url
        install(project, session.workspace.directory)
        for step in parse_steps(section):
            session.perform(step)
        check_types(session.workspace.directory, "tsc")


CHILD_WORKER = """
import { App } from "./clients/js/dist/node.js";
const app = new App("shop");
app.task({ name: "invert", queue: "node" }, ({ number }) => 1 / number);
await app.worker().run();
"""


@pytest.mark.usefixtures("compiled_client")
def test_python_parent_gets_the_results_of_javascript_children(tmp_path):
    with Node(tmp_path) as node, closing(App("shop", urls=node.url)) as app:

        @app.task(queue="node")
        def invert(number: int) -> float:
            raise NotImplementedError

        @app.task
        async def parent() -> list[str]:
            calls = [invert.call(number) for number in (2, 0, 4)]
            outcomes = await current_job().gather("invert", calls, return_failures=True)
            assert isinstance(outcomes[1], ChildFailed)
            return list(map(str, outcomes))

        command = "node", "--input-type=module", "--eval", CHILD_WORKER
        with Program(*command, SPRAWL_URL=node.url), running(app, queues=["default"]):
            half, infinite, quarter = parent.enqueue().result(TIMEOUT_S)
    assert (half, quarter) == ("0.5", "0.25")
    assert "StepError: cannot return the result to the parent job" in infinite
