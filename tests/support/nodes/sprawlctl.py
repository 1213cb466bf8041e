"""Run ``sprawlctl`` as a child process."""

import os
import subprocess
import sys

from tests.support.nodes.process import NodeProcess


def ctl(node: NodeProcess, *arguments: str) -> "subprocess.CompletedProcess[str]":
    """Run ``sprawlctl`` against the node."""
    return ctl_at(node.url, *arguments)


def ctl_at(url: str, *arguments: str, stdin: str = "") -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        [sys.executable, "-m", "sprawl.cli.ctl", "-n", url, *arguments],
        input=stdin, capture_output=True, text=True, check=False, timeout=120,
    )  # fmt: skip


def ctl_offline(cloud: dict[str, str], *arguments: str) -> "subprocess.CompletedProcess[str]":
    kept = {k: v for k, v in os.environ.items() if not k.startswith(("SPRAWL_", "MINIO_"))}
    return subprocess.run(
        [sys.executable, "-m", "sprawl.cli.ctl", *arguments],
        capture_output=True, text=True, check=False, timeout=120, env=kept | cloud,
    )  # fmt: skip


def ctl_tier(cloud: dict[str, str], *arguments: str) -> "subprocess.CompletedProcess[str]":
    return ctl_offline(cloud, "tier", *arguments, "-o", "json")
