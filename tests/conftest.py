"""Marker ``needs`` and the closing block that names what this machine lacked; what holds for all draws.

``SPRAWL_REQUIRE=all`` (or a comma list of names) turns each missing thing into a failure of the tests that need it.
``SPRAWL_TESTS=short``, which ``make test`` sets unless it is ``all``, leaves out what is marked ``long``, and says so there;
of a test that is repeated for many seeds it runs the first ones, and properties draw a quarter of their examples.
The seed that pytest names in its first lines repeats the order of a run and what it drew (``T=--randomly-seed=N make
test``); hypothesis says itself how its example is repeated.
"""

import functools
import gc
import os
import signal
import ssl
from collections import Counter
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings

from sprawl.log.readers import MEMORY, TABLE_NAME
from tests.faults.nursery import Nursery
from tests.needs import FINDERS

_IS_SHORT = os.environ.get("SPRAWL_TESTS") == "short"
_SHORT_SEEDS_COUNT = 3

# How long a draw took says how busy the machine was, never that the code is wrong.
settings.register_profile(
    "any-machine",
    max_examples=25 if _IS_SHORT else 100,
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    print_blob=True,
)
settings.load_profile("any-machine")

# httpx reads a file of all authorities again for each client, which takes a twentieth of a second; a folder of them is read
# where one is needed, which is nowhere here.
os.environ.pop("SSL_CERT_FILE", None)
os.environ["SSL_CERT_DIR"] = ssl.get_default_verify_paths().openssl_capath

_missing: Counter[tuple[str, str]] = Counter()
_LONG = (
    "long",
    "they take seconds of a processor each, or are further seeds of a test; SPRAWL_TESTS=all make test runs them, as CI does",
)


@pytest.fixture(scope="module", autouse=True)
def _own_garbage() -> Iterator[None]:
    """What a module left open is found in it, not in whichever test the collector runs."""
    yield
    gc.collect()


@pytest.fixture(scope="session", autouse=True)
def _no_reader_tables(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """A node that is killed leaves its reader table in the machine's memory, for a next start that never comes."""
    yield
    for link in tmp_path_factory.getbasetemp().rglob(TABLE_NAME):
        if link.is_symlink() and link.readlink().parent == MEMORY:
            link.readlink().unlink(missing_ok=True)


@pytest.fixture(scope="session")
def nursery() -> Iterator[Nursery]:
    """For tests that start many nodes, and are not about the start."""
    made = Nursery()
    yield made
    made.close()


@functools.cache
def _reason_missing(name: str) -> str | None:
    """``None`` when the machine has the thing ``name``, else the sentence that says what to install."""
    finder, reason = FINDERS[name]
    return None if finder() else reason


def pytest_configure(config: pytest.Config) -> None:
    """Declares the marker, and lets the programs that tests start be interrupted."""
    # A run in the background of a script inherits an ignored SIGINT and would hand it on.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    names = ", ".join(FINDERS)
    config.addinivalue_line(
        "markers", f"needs(*names): runs only where the machine has these; names: {names}"
    )
    config.addinivalue_line("markers", "long: left out where SPRAWL_TESTS is short")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leaves long tests out of a short run; refuses a name that nobody can find: such a test would be skipped for ever."""
    for item in items:
        for marker in item.iter_markers("needs"):
            if unknown := set(marker.args) - FINDERS.keys():
                raise pytest.UsageError(
                    f"{item.nodeid} needs {sorted(unknown)}; known: {sorted(FINDERS)}"
                )
    long = [item for item in items if _is_long(item)]
    if long and _IS_SHORT:
        config.hook.pytest_deselected(items=long)
        items[:] = [item for item in items if not _is_long(item)]
        _missing[_LONG] = len(long)


def _is_long(item: pytest.Item) -> bool:
    """Whether it is marked so, or repeats a test with a further seed; those count from 0."""
    seed = item.callspec.params.get("seed", 0) if hasattr(item, "callspec") else 0
    return item.get_closest_marker("long") is not None or seed >= _SHORT_SEEDS_COUNT


def pytest_collection_finish() -> None:
    """Puts the tests and what they imported out of the collector's sight: they stay, and each look at them takes a quarter of a second."""
    gc.collect()
    gc.freeze()


def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skips a test whose need is missing, or fails it where the need is required."""
    required = os.environ.get("SPRAWL_REQUIRE", "").split(",")
    for marker in item.iter_markers("needs"):
        for name in marker.args:
            reason = _reason_missing(name)
            if reason is None:
                continue
            if name in required or "all" in required:
                pytest.fail(f"SPRAWL_REQUIRE asks for {name}: {reason}", pytrace=False)
            _missing[name, reason] += 1
            pytest.skip(reason)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Prints one line per missing thing, and nothing when nothing was missing."""
    if not _missing:
        return
    terminalreporter.section("not run, because …")
    for (name, reason), count in sorted(_missing.items()):
        noun = "test" if count == 1 else "tests"
        terminalreporter.write_line(f"{name}: {reason} ({count} {noun})")
