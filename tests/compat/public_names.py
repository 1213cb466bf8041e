"""Pin the names that a release's user docs show, in ``frozen/VERSION/*-names.txt``.

    .venv/bin/python -m tests.compat.public_names "$(scripts/older.sh a16181d2)"

A line states one fact, and has the words that users type in backticks:

    sprawlctl `topic create` `--partitions`

It is pinned if one page shows all of those words. A compatible change only adds lines.
"""

import os
import re
import subprocess
import sys
import tempfile
from contextlib import closing
from functools import cache
from pathlib import Path

from tests.compat.cases import FROZEN
from tests.compat.http_names import http_names, kafka_names, start_sampled_node
from tests.compat.javascript_names import javascript_names
from tests.compat.resource_names import resource_names
from tests.support.nodes.cluster import Nodes

PINNED = FROZEN / "0.7.0"
CHANGELOG = Path(__file__).resolve().parents[2] / "docs/changelog/0.8.0.md"
"""The changelog of the release after the pinned one."""

_USER_PAGES = ("README.md", "clients/*/README.md", "docs/*.md", "docs/reference/*.md")
_CODE = re.compile(r"```.*?```|`[^`]+`", re.DOTALL)
_WORD = re.compile(r"`([^`]+)`")


def _code_of(page):
    return "\n".join(" ".join(code.split()) for code in _CODE.findall(page))


@cache
def _shows(text, word):
    """Return whether ``text`` has ``word``, and not only a longer name or path that contains it."""
    end = r"(?![\w-]|[/:][\w{])" if "/" in word else r"(?![\w-])"
    return word in text and bool(re.search(rf"(?<![\w-]){re.escape(word)}{end}", text))


def unexplained_removals(pinned, current, changelog):
    """Return the pinned lines that are gone although the upgrade steps do not name their last word.

    The removal of a command, class or method also explains that of its options.
    """
    steps = _code_of(changelog.partition("\n## Upgrading\n")[2].partition("\n## ")[0])
    missing = sorted(set(pinned) - set(current))
    named = [
        line for line in missing if any(_shows(steps, last) for last in _WORD.findall(line)[-1:])
    ]
    prefixes = tuple(line + separator for line in named for separator in " .([")
    return [line for line in missing if line not in named and not line.startswith(prefixes)]


def _documented(lines, texts):
    for line in lines:
        words = _WORD.findall(line)
        if any(all(_shows(text, word) for word in words) for text in texts):
            yield line


def main(release):
    release = Path(release).resolve()
    pages = [path.read_text() for pattern in _USER_PAGES for path in release.glob(pattern)]

    def write(kind, lines):
        (PINNED / f"{kind}-names.txt").write_text("\n".join(sorted(set(lines))) + "\n")

    def documented(lines, subject=""):
        return _documented(lines, [_code_of(page) for page in pages if re.search(subject, page)])

    PINNED.mkdir(exist_ok=True)
    command = [sys.executable, Path(__file__).with_name("python_names.py")]
    variables = os.environ | {"PYTHONPATH": str(release)}
    python = subprocess.check_output(command, env=variables, cwd=release, text=True).splitlines()
    api = {line for line in python if line.startswith("python ")}
    write("python", [*documented(api, "(?i)python"), *documented(set(python) - api)])
    write("javascript", documented(javascript_names(release, implied=False), "JavaScript"))
    write("resource", documented(resource_names(release), "SprawlCluster"))
    with tempfile.TemporaryDirectory() as folder, closing(Nodes(Path(folder))) as nodes:
        node = start_sampled_node(nodes, release)
        write("http", documented(http_names(node)))
        # The table of API versions has no backticks.
        apis = [path.read_text() for path in release.glob("docs/*/kafka.md")]
        write("kafka", _documented(kafka_names(node), apis))


if __name__ == "__main__":
    main(*sys.argv[1:])
