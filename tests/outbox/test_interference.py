"""The outbox does not make an application's transactions fail, wait or change their settings."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import psycopg
import pytest

from sprawl import outbox
from tests.outbox.application import (
    Application,
    payloads,
    postgresql_only,
    run_command,
    start_relay,
    wait_for_log,
)
from tests.support.polling import until
from tests.support.programs.child_process import Program
from tests.support.programs.pgbouncer import run_pgbouncer
from tests.support.programs.postgresql import run_postgresql

# What `init` of version 0.7.0 ran.
_SCHEMA_OF_0_7_0 = """
CREATE TABLE sprawl_outbox (
    id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, job_id text NOT NULL, topic text NOT NULL,
    key bytea, payload bytea NOT NULL, content_type text, headers text, ttl_s bigint, due_at text,
    created_s float8 NOT NULL DEFAULT (date_part('epoch', clock_timestamp())),
    attempt text, error text, retry_s float8);
CREATE INDEX sprawl_outbox_held ON sprawl_outbox (topic, key) WHERE retry_s IS NOT NULL;
CREATE OR REPLACE FUNCTION sprawl_outbox_notify() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN NOTIFY sprawl_outbox; RETURN NULL; END';
CREATE TRIGGER sprawl_outbox_notify AFTER INSERT ON sprawl_outbox
    FOR EACH STATEMENT EXECUTE FUNCTION sprawl_outbox_notify();
"""


def _count_commits_that_wait_for_a_lock(app, server, topic, count=8):
    """Stop concurrent commits at their flush, with a synchronous standby that does not exist."""

    def set_standby(name):
        statements = (
            f"ALTER SYSTEM SET synchronous_standby_names = '{name}'; SELECT pg_reload_conf()"
        )
        server.query(statements, user="postgres")

    def waits():
        return server.query(
            "SELECT wait_event_type FROM pg_stat_activity WHERE query = 'COMMIT'"
            " AND (wait_event = 'SyncRep' OR wait_event_type = 'Lock')"
        )

    def probe_until_blocked():
        while not is_blocked.is_set():
            app.query("CREATE TEMPORARY TABLE probe ()")

    is_blocked = threading.Event()
    with ThreadPoolExecutor(count + 1) as threads:
        set_standby("absent")
        try:
            threads.submit(probe_until_blocked)
            until(waits)
            is_blocked.set()
            for _ in range(count):
                threads.submit(app.add, topic, "job")
            return until(lambda: len(found := waits()) == count + 1 and found).count("Lock")
        finally:
            is_blocked.set()
            set_standby("")


@postgresql_only
def test_commits_do_not_wait_for_each_other(app, server, topic):
    assert _count_commits_that_wait_for_a_lock(app, server, topic) == 0


@postgresql_only
def test_a_commit_notifies_an_idle_relay_also_after_a_burst(app, topic):
    app.start_relay()
    app.insert_rows(topic, 2_000)
    app.wait_for_rows()
    until(lambda: len(app.query("SELECT 1 FROM pg_locks WHERE locktype = 'advisory'")) == 1)
    with psycopg.connect(app.url, autocommit=True) as listener, closing(app.connect()) as slow:
        listener.execute("LISTEN sprawl_outbox")
        outbox.add(slow, topic, "an open transaction does not keep others from notifying")
        app.add(topic, "job")
        assert len(list(listener.notifies(timeout=30, stop_after=1))) == 1


@pytest.mark.long
@pytest.mark.needs("postgresql")
def test_a_prepared_transaction_is_published_after_its_commit(node, client, topic):
    with (
        run_postgresql(max_prepared_transactions=2) as server,
        Application(server.url, node.url) as app,
        closing(app.connect()) as connection,
    ):
        app.start_relay()
        connection.tpc_begin("order-1")
        outbox.add(connection, topic, "prepared")
        app.add(topic, "first")
        app.wait_for_scan()
        connection.tpc_prepare()
        app.wait_for_scan()
        connection.tpc_commit()
        app.wait_for_rows()
    assert payloads(client, topic) == [b"first", b"prepared"]


@postgresql_only
def test_the_relay_takes_no_part_in_serializable_conflicts(app, topic):
    with closing(app.connect()) as connection:
        connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        outbox.add(connection, topic, "keeps the predicate locks of concurrent transactions")
        serializable = {"PGOPTIONS": "-c default_transaction_isolation=serializable"}
        app.start_relay(**serializable)
        app.add(topic, "job")
        app.wait_for_rows()
        assert run_command("status", "--database", app.url, **serializable).returncode == 0
        assert app.query("SELECT relation FROM pg_locks WHERE mode = 'SIReadLock'") == []


@postgresql_only
def test_the_documented_privileges_are_enough(app, server, client, topic):
    server.query(
        """CREATE USER web; GRANT INSERT ON sprawl_outbox TO web;
        CREATE USER relay; GRANT SELECT, UPDATE, DELETE ON sprawl_outbox TO relay""",
        user="postgres",
    )
    with start_relay(app.url.replace("shop@", "relay@"), app.node_url) as relay:
        with psycopg.connect(app.url.replace("shop@", "web@")) as connection:
            outbox.create_table(connection)
            outbox.add(connection, topic, "job")
        app.wait_for_rows()
        assert payloads(client, topic) == [b"job"] and "WARNING" not in relay.log


def test_a_repeated_init_does_not_wait_for_an_open_transaction(app, topic):
    with closing(app.connect()) as connection:
        outbox.add(connection, topic, "open")
        assert app.command("init").returncode == 0
        with app.transaction() as other:
            outbox.create_table(other)


@postgresql_only
def test_two_transactions_can_create_the_table_at_once(app):
    def create():
        with app.transaction() as second:
            outbox.create_table(second)
            outbox.add(second, "jobs", "job")

    app.query("DROP TABLE sprawl_outbox")
    with ThreadPoolExecutor() as threads, app.transaction() as first:
        outbox.create_table(first)
        created = threads.submit(create)
        until(lambda: app.query("SELECT 1 FROM pg_locks WHERE NOT granted"))
    created.result()


@postgresql_only
def test_a_table_of_0_7_0_works_and_init_upgrades_it_while_in_use(app, server, client, topic):
    app.query(f"DROP TABLE sprawl_outbox; {_SCHEMA_OF_0_7_0}")
    app.add(topic, "old table")
    wait_for_log(relay := app.start_relay(), "trigger is outdated")
    app.wait_for_rows()
    relay.kill()
    assert _count_commits_that_wait_for_a_lock(app, server, topic) == 7

    with closing(app.connect()) as slow:
        outbox.add(slow, topic, "open")
        command = sys.executable, "-m", "sprawl.outbox", "init", "--database", app.url
        wait_for_log(init := app.enter_context(Program(*command)), "Waiting for the transactions")
        app.add(topic, "meanwhile")
        slow.commit()
    init.finish()
    assert _count_commits_that_wait_for_a_lock(app, server, topic) == 0
    relay = app.start_relay()
    app.wait_for_rows()
    jobs = [b"job"] * 8
    assert payloads(client, topic) == [b"old table", *jobs, b"open", b"meanwhile", *jobs]
    assert "outdated" not in relay.log


@postgresql_only
@pytest.mark.needs("pgbouncer")
@pytest.mark.parametrize("round_robin", [0, pytest.param(1, marks=pytest.mark.long)])
def test_a_pool_in_transaction_mode_serves_all_but_the_relay(app, server, topic, round_robin):
    with run_pgbouncer(server, pool_mode="transaction", server_round_robin=round_robin) as url:

        def session_states():
            with ExitStack() as stack:
                state = """SELECT name FROM pg_settings WHERE source = 'session'
                    AND name NOT IN ('application_name', 'client_encoding')
                    UNION SELECT name FROM pg_prepared_statements
                    UNION SELECT mode FROM pg_locks WHERE locktype = 'advisory'"""
                both = [stack.enter_context(psycopg.connect(url)) for _ in range(2)]
                return [one.execute(state).fetchall() for one in both]

        assert session_states() == [[], []]
        refused = run_command("relay", "--database", url, SPRAWL_URL=app.node_url)
        assert refused.returncode == 2 and "pool_mode=session" in refused.stderr
        assert [run_command(one, "--database", url).returncode for one in ("init", "status")] == [
            0,
            0,
        ]
        with psycopg.connect(url) as connection:
            for _ in range(10):  # By default, psycopg prepares a statement at its sixth use.
                outbox.add(connection, topic, "job")
                connection.commit()
        assert session_states() == [[], []]
    app.wait_for_rows(10)


@postgresql_only
@pytest.mark.needs("pgbouncer")
def test_relays_work_through_a_pool_in_session_mode(app, server, client, topic):
    with run_pgbouncer(server, pool_mode="session") as url, ExitStack() as relays:
        wait_for_log(first := relays.enter_context(start_relay(url, app.node_url)), "is active")
        wait_for_log(second := relays.enter_context(start_relay(url, app.node_url)), "standing by")
        first.kill()
        with psycopg.connect(url) as connection:
            outbox.add(connection, topic, "job")
            assert connection.execute("SHOW idle_session_timeout").fetchall() == [("0",)]
        app.wait_for_rows()
        assert payloads(client, topic) == [b"job"] and "This relay is active" in second.log
