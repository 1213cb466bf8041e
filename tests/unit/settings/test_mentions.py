"""Messages and pages spell each setting as ``sprawl -helpAll`` and the reference do."""

import ast
import re

import pytest

from sprawl.settings import TABLE
from sprawl.settings.table import FOREIGN
from tests.support.programs.shell import ROOT

pytestmark = pytest.mark.medium

# These are also the names of response fields, stored fields or limits.
SHARED_NAMES = {
    "node_id",
    "bind_port",
    "topics_max",
    "connections_max",
    "connections_per_address_max",
}
FIELD_NAMES = {name for name, row in TABLE.items() if name != row.key} - SHARED_NAMES
# The client's worker has its own ``drain_timeout_s``.
CLIENT_MENTIONS = {
    (name, "drain_timeout_s")
    for name in ("sprawl/client/worker.py", "docs/long-jobs.md", "docs/reference/python-client.md")
}
# The changelog names removed settings, contributor pages name Python fields, and the generated
# page of bodies names the fields of responses.
UNCHECKED_PAGES = (
    "docs/changelog/",
    "docs/design/",
    "docs/contributing/",
    "docs/reference/schemas.md",
)


def _python_strings(source):
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return [
        node.value
        for node in nodes
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in docstrings
    ]


@pytest.fixture(scope="module")
def texts():
    """Map each file to the prose that a user may see."""
    readers = {
        "sprawl/**/*.py": _python_strings,
        "native/src/**/*.rs": re.compile(r'"(.*?)"').findall,
        "native/*/src/**/*.rs": re.compile(r'"(.*?)"').findall,
        "sprawl/console/static/views/**/*.js": str.splitlines,
        "deploy/monitoring/alerts.yml": str.splitlines,
        "docs/**/*.md": str.splitlines,
        "README.md": str.splitlines,
        "SECURITY.md": str.splitlines,
    }
    return {
        name: "\n".join(text for text in read(path.read_text()) if " " in text)
        for pattern, read in readers.items()
        for path in ROOT.glob(pattern)
        if not (name := str(path.relative_to(ROOT))).startswith(UNCHECKED_PAGES)
    }


def _find(texts, pattern):
    return sorted({(name, word) for name in texts for word in re.findall(pattern, texts[name])})


def test_no_setting_is_named_by_its_python_field(texts):
    found = _find(texts, rf"\b(?:{'|'.join(FIELD_NAMES)})\b")
    assert set(found) - CLIENT_MENTIONS == set()


def test_every_mentioned_flag_exists(texts):
    flags = {row.flag for row in TABLE.values()} | {"helpAll", "printConfig"}
    found = _find(texts, r"(?<![\w-])-([a-z][a-z0-9]+[A-Z]\w+)")
    assert [(name, word) for name, word in found if word not in flags] == []


@pytest.mark.long
def test_every_mentioned_variable_exists(texts):
    variables = {one for row in TABLE.values() for one in row.variables} | FOREIGN
    found = _find(texts, r"\bSPRAWL_\w*[A-Z0-9]\b")
    assert [(name, word) for name, word in found if word not in variables] == []
