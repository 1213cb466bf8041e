"""The types of TypeScript's tasks, and the manual's example in which each language calls the other."""

import json
import shutil
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

from sprawl.testing import Node
from tests.clients.drivers import JAVASCRIPT
from tests.support.programs.shell import ROOT
from tests.support.programs.transcript import Session, parse_steps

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
