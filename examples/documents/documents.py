"""Count the words of documents, page by page, and publish each one after an approval."""

import argparse
import json
import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from itertools import batched
from pathlib import Path

from sprawl import outbox
from sprawl.tasks import App, current_job

app = App("documents")

LINES_PER_PAGE = 50
SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS documents (
    name text PRIMARY KEY,
    revision integer NOT NULL DEFAULT 1,
    body text NOT NULL,
    state text NOT NULL DEFAULT 'pending'
);
"""


@contextmanager
def transaction() -> Iterator[sqlite3.Connection]:
    """Open a connection, and commit unless the block raises."""
    with closing(sqlite3.connect("documents.db", timeout=30)) as connection, connection:
        yield connection


def save(connection: sqlite3.Connection, name: str, body: str) -> None:
    """Store a revision and its job in the caller's transaction. ``name`` is ``TENANT/TITLE``."""
    connection.execute(
        """INSERT INTO documents (name, body) VALUES (?, ?) ON CONFLICT
        DO UPDATE SET body = excluded.body, revision = revision + 1, state = 'pending'""",
        (name, body),
    )
    # The job starts once the edits have paused, and replaces one that waits for an approval.
    tenant = name.partition("/")[0]
    process.options(id=name, key=tenant, debounce_s=3, max_delay_s=60, using=connection).enqueue(
        name
    )


def read_pages(name: str) -> tuple[int, list[str]]:
    """Return a document's current revision, and its pages."""
    with transaction() as connection:
        query = "SELECT revision, body FROM documents WHERE name = ?"
        revision, body = connection.execute(query, (name,)).fetchone()
    return revision, list(map("\n".join, batched(body.splitlines(), LINES_PER_PAGE, strict=False)))


def set_state(name: str, revision: int, state: str) -> None:
    """Store a revision's state, unless the document has changed since."""
    with transaction() as connection:
        query = "UPDATE documents SET state = ? WHERE name = ? AND revision = ?"
        connection.execute(query, (state, name, revision))
    current_job().write(f"revision {revision}: {state}")


@app.task
def count_words(page: str) -> int:
    """Process one page. A real service would run OCR or a translation here."""
    return len(page.split())


@app.task
def process(name: str) -> None:
    """Count the words of a document, wait up to a week for a reviewer, and publish it."""
    job = current_job().blocking
    revision, pages = job.step("read", read_pages, name)
    words = sum(job.gather("count", map(count_words.call, pages)))
    job.step("report", set_state, name, revision, f"{words} words, in review")
    reviewer = job.wait_for("approved", str, timeout_s=7 * 86_400)
    job.step("publish", set_state, name, revision, f"{words} words, approved by {reviewer}")


def list_documents() -> list[str]:
    """Return a line for each document."""
    with transaction() as connection:
        query = "SELECT name || ' revision ' || revision || ': ' || state FROM documents ORDER BY 1"
        return [line for (line,) in connection.execute(query)]


def main() -> None:
    """Run the command that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("command", choices=["init", "list", "save", "page", "approve"])
    parser.add_argument("words", nargs="*", help="TENANT/TITLE, and for approve the reviewer")
    arguments = parser.parse_args()
    match arguments.command, *arguments.words:
        case ["init"]:
            with transaction() as connection:
                connection.executescript(SCHEMA)
                outbox.create_table(connection)
        case ["list"]:
            print(*list_documents(), sep="\n")
        case ["save", name]:
            body = sys.stdin.read()
            with transaction() as connection:
                save(connection, name, body)
        case ["page", name]:
            page = Path(__file__).with_name("page.html").read_text()
            print(page.replace('"URL"', json.dumps(process.job(name).output_url())))
        case ["approve", name, reviewer]:
            with transaction() as connection:
                process.job(name).signal("approved", reviewer, using=connection)
        case _:
            parser.error("the command has the wrong number of arguments")


if __name__ == "__main__":
    main()
