"""Run installers and nested test runs without the settings of the current run."""

import os
import subprocess

from tests.support.programs.shell import ROOT


def run(*command, cwd=ROOT, **variables):
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("SPRAWL_", "PYTHON", "PYTEST_", "SSL_CERT_DIR"))
    }
    if bundle := os.environ.get("TESTS_SSL_CERT_FILE"):
        inherited["SSL_CERT_FILE"] = bundle
    subprocess.run(command, check=True, cwd=cwd, env=inherited | variables)
