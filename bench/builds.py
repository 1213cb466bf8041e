"""Locate the node and the clients of this checkout, or of another one to compare with."""

import os
import sys
from dataclasses import dataclass
from pathlib import Path

from bench.peers.measure import Missing, binary_of
from bench.peers.systems import ROOT, SYSTEMS


@dataclass(frozen=True)
class Build:
    """The ``sprawl`` program, a Python that has its client, and its JavaScript client."""

    binary: str
    python: str
    javascript_client: Path


def current_build() -> Build:
    return Build(binary_of(SYSTEMS["sprawl"]), sys.executable, ROOT / "clients/js/dist/node.js")


def baseline_build() -> Build | None:
    """Return the checkout whose ``.venv/bin/sprawl`` is ``SPRAWL_BASELINE_BIN``, if that is set."""
    if not (setting := os.environ.get("SPRAWL_BASELINE_BIN")):
        return None
    binary = Path(setting).absolute()
    client = binary.parent.parent.parent / "clients/js/dist/node.js"
    if not binary.exists() or not client.exists():
        raise Missing(
            f"SPRAWL_BASELINE_BIN needs {binary} and {client}; "
            "run make build and scripts/javascript.sh build in that checkout"
        )
    return Build(str(binary), str(binary.with_name("python")), client)


def required_baseline_build() -> Build:
    if (build := baseline_build()) is None:
        raise Missing("set SPRAWL_BASELINE_BIN to .venv/bin/sprawl of the checkout to compare with")
    return build
