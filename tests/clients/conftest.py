"""Fixtures for the tests of the JavaScript client."""

import shutil
import subprocess

import pytest

import sprawl
from tests.support.ports import free_port
from tests.support.programs.shell import ROOT


@pytest.fixture(scope="module")
def page_port():
    return free_port()


@pytest.fixture(scope="session")
def compiled_client():
    """Return the directory of the JavaScript client, after compiling it if a source has changed."""
    client = ROOT / "clients/js"
    built = client / "dist/node.js"
    changed_ns = max(path.stat().st_mtime_ns for path in client.glob("src/**/*.ts"))
    if not built.exists() or built.stat().st_mtime_ns < changed_ns:
        subprocess.run([ROOT / "scripts/javascript.sh", "build"], check=True, timeout=240)
    return client


@pytest.fixture(scope="session")
def project(tmp_path_factory, compiled_client):
    """Return a new npm project, outside the checkout, that has the packed client and Express."""
    folder = tmp_path_factory.mktemp("project")
    source = tmp_path_factory.mktemp("source") / "js"
    shutil.copytree(compiled_client, source, ignore=shutil.ignore_patterns("node_modules", "dist"))
    (source / "node_modules").symlink_to(compiled_client / "node_modules")
    subprocess.run(["npm", "pack", "--pack-destination", folder], cwd=source, check=True)
    assert (folder / f"sprawl-client-{sprawl.__version__}.tgz").exists()
    (folder / "package.json").write_text('{"type": "module"}')
    install = ["npm", "install", "--offline", "--no-audit", *folder.glob("*.tgz")]
    subprocess.run(install, cwd=folder, check=True)
    assert [path.name for path in folder.glob("node_modules/[!.]*")] == ["sprawl-client"]
    (folder / "node_modules/express").symlink_to(compiled_client / "node_modules/express")
    return folder
