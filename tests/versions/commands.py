"""Run installers and nested test runs without the settings of the current run."""

import os
import subprocess

from tests.support.programs.shell import ROOT


def run(*command, cwd=ROOT, **variables):
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("SPRAWL_", "PYTHON", "PYTEST_"))
    }
    subprocess.run(command, check=True, cwd=cwd, env=inherited | variables)
