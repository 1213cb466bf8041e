"""An application's database with an outbox, and the commands that run beside it."""

import json
import os
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager

import psycopg

from sprawl import outbox
from tests.support.polling import until
from tests.support.programs.child_process import ROOT, Program

_COMMAND = (sys.executable, "-m", "sprawl.outbox")


def run_command(*arguments, **environment) -> subprocess.CompletedProcess:
    return subprocess.run(
        [*_COMMAND, *map(str, arguments)],
        cwd=ROOT,
        env=os.environ | environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def start_relay(database_url, node_url, **environment) -> Program:
    environment |= {"SPRAWL_OUTBOX_DATABASE": database_url, "SPRAWL_URL": node_url}
    return Program(*_COMMAND, "relay", **environment)


class Application(ExitStack):
    def __init__(self, url, node_url):
        super().__init__()
        self.url, self.node_url = url, node_url
        self.is_sqlite = url.startswith("sqlite")
        with self.transaction() as connection:
            outbox.create_table(connection)

    def connect(self):
        if self.is_sqlite:
            return sqlite3.connect(self.url.removeprefix("sqlite:///"), timeout=60)
        return psycopg.connect(self.url)

    @contextmanager
    def transaction(self):
        with closing(self.connect()) as connection:
            yield connection
            connection.commit()

    def add(self, *arguments, **options) -> str:
        with self.transaction() as connection:
            return outbox.add(connection, *arguments, **options)

    def query(self, statement) -> list[tuple]:
        with self.transaction() as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def command(self, *arguments) -> subprocess.CompletedProcess:
        return run_command(*arguments, "--database", self.url)

    def start_relay(self, **environment) -> Program:
        return self.enter_context(start_relay(self.url, self.node_url, **environment))

    def wait_for_rows(self, count=0):
        until(
            lambda: self.query("SELECT count(*) FROM sprawl_outbox") == [(count,)],
            lambda: self.query("SELECT id, attempt, error FROM sprawl_outbox ORDER BY id LIMIT 5"),
        )

    def publish_and_crash(self):
        """Leave the rows as a relay does that dies between their publish and their deletion."""
        trigger = "CREATE TRIGGER fail BEFORE DELETE ON sprawl_outbox"
        if self.is_sqlite:
            self.query(f"{trigger} BEGIN SELECT RAISE(ABORT, 'no deletion'); END")
        else:
            self.query(
                "CREATE OR REPLACE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql"
                " AS $$BEGIN RAISE 'no deletion'; END$$"
            )
            self.query(f"{trigger} EXECUTE FUNCTION fail()")
        relay = self.start_relay()
        until(lambda: "no deletion" in relay.log, lambda: relay.log)
        relay.kill()
        self.query("DROP TRIGGER fail" + ("" if self.is_sqlite else " ON sprawl_outbox"))

    def age_attempts(self, **changes):
        """Make the recorded attempts a week old, which is beyond every deduplication window."""
        for row_id, text in self.query("SELECT id, attempt FROM sprawl_outbox WHERE attempt > ''"):
            attempt = json.loads(text) | changes
            attempt["time_s"] -= 7 * 86_400
            self.query(
                f"UPDATE sprawl_outbox SET attempt = '{json.dumps(attempt)}' WHERE id = {row_id}"
            )


def payloads(client, topic) -> list[bytes]:
    return [message.data for message in client.read(topic, follow=False, on_gap="skip")]
