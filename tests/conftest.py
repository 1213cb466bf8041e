"""Test selection, the ``needs`` marker and fixtures shared by all suites.

``tests/tiers.py`` describes ``SPRAWL_TESTS``, which selects the tests.

A test whose ``needs`` are missing is skipped and listed in the summary. ``SPRAWL_REQUIRE=all``, or a
comma-separated list of names, makes it fail instead.
"""

import contextlib
import functools
import gc
import itertools
import os
import signal
import ssl
from collections import Counter, defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings

from tests import tiers
from tests.support.needs import FINDERS
from tests.support.nodes import process
from tests.support.system import shared_memory

# Show the operands when an assertion fails in a helper, as pytest does in test modules.
pytest.register_assert_rewrite(
    *(f"tests.support.{package}" for package in ("api", "cloud", "fakes", "kafka", "storage"))
)

_TIERS = tiers.selected_tiers()

# With the default thresholds, a pytest process spends a tenth of its time in garbage collection.
gc.set_threshold(50_000, 20, 100)

# No deadlines: a slow example means a busy machine, not a bug.
settings.register_profile(
    "any-machine",
    max_examples=100 if "long" in _TIERS else 25,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
settings.register_profile(
    "ci", settings.get_profile("any-machine"), derandomize=True, database=None
)
settings.load_profile("any-machine")

# httpx parses the CA bundle for every client, which takes 50 ms. A CA directory is read lazily.
# The directory can be empty, so tests/versions gives the configured bundle back to its installers.
if _bundle := os.environ.pop("SSL_CERT_FILE", None):
    os.environ["TESTS_SSL_CERT_FILE"] = _bundle
os.environ["SSL_CERT_DIR"] = ssl.get_default_verify_paths().openssl_capath
# Some tests import onnxruntime directly, or run a release that does not set this.
os.environ["ORT_DISABLE_TELEMETRY"] = "1"


@pytest.fixture(scope="module", autouse=True)
def _collect_garbage() -> Iterator[None]:
    """Report an unclosed resource in the module that leaked it."""
    yield
    gc.collect()


@functools.cache
def _reason_missing(name: str) -> str | None:
    """Return installation advice if the requirement ``name`` is missing, otherwise None."""
    finder, reason = FINDERS[name]
    return None if finder() else reason


def pytest_configure(config: pytest.Config) -> None:
    """Declare the markers and schedule the shared memory cleanup."""
    # A background job inherits an ignored SIGINT and would pass that on to the programs under test.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    config.addinivalue_line("markers", f"needs(*names): requires these of: {', '.join(FINDERS)}")
    config.addinivalue_line("markers", "medium: runs in CI, not in make test")
    config.addinivalue_line("markers", "long: runs in make test-long, not in make test")
    config.addinivalue_line("markers", "single_leader: the first of the nodes leads every slot")
    config.addinivalue_line("markers", "no_failover: the nodes have long election timeouts")
    if "PYTEST_XDIST_WORKER" not in os.environ:
        stack = contextlib.ExitStack()
        stack.enter_context(shared_memory.cleanup())
        config.add_cleanup(stack.close)


class _Directory(pytest.Package):
    """A package without ``__init__.py``. In a plain directory, package scope is session scope."""

    def setup(self) -> None:
        pass


def pytest_collect_directory(path: Path, parent: pytest.Collector) -> pytest.Collector:
    """Stop the nodes of a ``scope="package"`` fixture when the run leaves its directory."""
    return _Directory.from_parent(parent, path=path)


def pytest_ignore_collect(collection_path: Path) -> bool | None:
    """Do not import the files without short tests in ``make test``."""
    is_short_run = {"short"} == _TIERS
    if is_short_run and collection_path.match("test_*.py"):
        return None if tiers.has_short_tests(collection_path) else True
    return None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Apply ``SPRAWL_TESTS`` and reject unknown ``needs`` names."""
    for item in items:
        for marker in item.iter_markers("needs"):
            if unknown := set(marker.args) - FINDERS.keys():
                raise pytest.UsageError(
                    f"{item.nodeid} needs {sorted(unknown)}; known: {sorted(FINDERS)}"
                )
    # Keep each directory together in the random order, so that its shared nodes start once.
    by_directory, deselected = defaultdict(list), []
    for item in items:
        is_selected = tiers.tiers_of(item) & _TIERS and tiers.is_in_part(item.nodeid)
        (by_directory[item.path.parent] if is_selected else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = itertools.chain.from_iterable(by_directory.values())


def pytest_collection_finish() -> None:
    """Exclude the collected tests from garbage collection, where they cost 250 ms per pass."""
    gc.collect()
    gc.freeze()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test with a missing requirement, or fail it if ``SPRAWL_REQUIRE`` names that one."""
    required = os.environ.get("SPRAWL_REQUIRE", "").split(",")
    for marker in item.iter_markers("needs"):
        for name in marker.args:
            reason = _reason_missing(name)
            if reason is None:
                continue
            if name in required or "all" in required:
                pytest.fail(f"SPRAWL_REQUIRE asks for {name}: {reason}", pytrace=False)
            # User properties travel with the report from an xdist worker to the controller.
            item.user_properties.append(("missing", f"{name}: {reason}"))
            pytest.skip(reason)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Iterator[None]:
    """Fail a test in which native code of a node panicked, even if the node recovered."""
    try:
        yield
    finally:
        panics, process.panics[:] = list(process.panics), []
        if panics:
            pytest.fail("\n".join(panics), pytrace=False)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List each missing requirement with the number of tests skipped for it."""
    missing = Counter(
        value
        for report in terminalreporter.stats.get("skipped", [])
        for key, value in getattr(report, "user_properties", [])
        if key == "missing"
    )
    if missing:
        terminalreporter.section("not run, because …")
    for reason, count in sorted(missing.items()):
        terminalreporter.write_line(f"{reason} ({count} {'test' if count == 1 else 'tests'})")
