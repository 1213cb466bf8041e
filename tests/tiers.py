"""Assign each test to a tier. ``SPRAWL_TESTS`` lists the tiers to run, or is ``all`` (the default).

- ``short`` (``make test``): the files in ``SHORT``, except for tests marked ``medium`` or ``long``.
- ``medium`` (``.ci/run``): all other tests that are not marked ``long``.
- ``long`` (``make test-long``): tests marked ``long``, and all but three seeds of a seeded test.
  It also repeats property tests with more examples, and fault tests with more faults.

``SPRAWL_TESTS_PART=2/3`` runs only the second third of those tests.
"""

import os
import re
import zlib
from collections.abc import Iterable
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

import pytest

TESTS: Final = Path(__file__).resolve().parent
TIERS: Final = frozenset({"short", "medium", "long"})
_SHORT_SEEDS_COUNT: Final = 3

SHORT: Final = (
    "unit/*",
    "contract/test_*",
    "compat/test_public_names.py",
    "outbox/test_add.py",
    "tasks/test_definitions.py",
    "tasks/test_harness.py",
    "tasks/test_behaviour.py",
    "cluster/test_replicas.py",
    "kafka/clients/test_client_matrix.py",
)
# Exceptions to SHORT: most tests in these files start processes or simulate a cluster.
MEDIUM: Final = (
    "contract/test_client_lifecycle.py",
    "contract/test_client_wheel.py",
    "contract/test_cloud_throughput.py",
    "contract/test_compat_ai.py",
    "contract/test_compat_defects.py",
    "contract/test_compat_flags.py",
    "contract/test_cors_browser.py",
    "contract/test_debounce.py",
    "contract/test_legacy_commands.py",
    "contract/test_pytest_plugin.py",
    "contract/test_sprawlctl.py",
    "contract/test_sprawlctl_lines.py",
    "contract/test_start.py",
    "contract/test_tiers.py",
    "unit/cli/test_sprawl.py",
    "unit/cli_ctl/test_commands.py",
    "unit/cli_ctl/test_tier.py",
    "unit/cloud/test_binding.py",
    "unit/cloud/test_peers.py",
    "unit/cloud/test_replicas.py",
    "unit/cloud/test_s3.py",
    "unit/cloud/test_uploaded_windows.py",
    "unit/cloud/test_uploaders.py",
    "unit/cluster/replication/test_draining.py",
    "unit/cluster/replication/test_members.py",
    "unit/delivery/test_shards.py",
    "unit/predictor/test_predictor.py",
    "unit/test_minio_script.py",
    "unit/test_needs.py",
    "unit/upgrade/test_refill.py",
    "unit/upgrade/test_remote_fetch.py",
    "unit/worker/test_host.py",
)


def selected_tiers() -> frozenset[str]:
    """Parse ``SPRAWL_TESTS``."""
    value = os.environ.get("SPRAWL_TESTS") or "all"
    tiers = TIERS if value == "all" else frozenset(value.replace(",", " ").split())
    if not tiers <= TIERS:
        raise pytest.UsageError(
            f"SPRAWL_TESTS must be all, or a list of short, medium and long, not {value!r}"
        )
    return tiers


def is_in_part(test_id: str) -> bool:
    """Return whether ``SPRAWL_TESTS_PART`` selects a test."""
    value = os.environ.get("SPRAWL_TESTS_PART") or "1/1"
    found = re.fullmatch(r"(\d+)/(\d+)", value)
    if not found or not 1 <= int(found[1]) <= int(found[2]):
        raise pytest.UsageError(f"SPRAWL_TESTS_PART must have the form 2/3, not {value!r}")
    return zlib.crc32(test_id.encode()) % int(found[2]) == int(found[1]) - 1


def matches(path: Path, patterns: Iterable[str]) -> bool:
    """Return whether a file matches a pattern relative to ``tests/``, where ``*`` also matches ``/``."""
    name = str(path).removeprefix(f"{TESTS}/")
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def has_short_tests(path: Path) -> bool:
    """Return whether the unmarked tests of a file run in ``make test``."""
    return matches(path, SHORT) and not matches(path, MEDIUM)


def tiers_of(item: pytest.Item) -> set[str]:
    """Return the tiers that run a test."""
    seed = item.callspec.params.get("seed", 0) if hasattr(item, "callspec") else 0
    markers = {marker.name for marker in item.iter_markers()}
    if "long" in markers or seed >= _SHORT_SEEDS_COUNT:
        return {"long"}
    tier = "short" if has_short_tests(item.path) and "medium" not in markers else "medium"
    is_repeated = "fault" in markers or hasattr(item.obj, "is_hypothesis_test")
    return {tier, "long"} if is_repeated else {tier}
