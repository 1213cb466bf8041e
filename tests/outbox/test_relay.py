"""The relay: order, repeated rows, rejected rows, the lock and its logs."""

import sqlite3
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from sprawl import outbox
from sprawl.client.sync import Client
from sprawl.testing import Node
from tests.outbox.application import (
    Application,
    payloads,
    postgresql_only,
    run_command,
    sqlite_only,
    start_relay,
    wait_for_log,
)
from tests.support.polling import until
from tests.support.programs.child_process import Program
from tests.support.security.encryption import key_pair

_READER = """
import sqlite3, sys, time

connection = sqlite3.connect(sys.argv[1], autocommit=True)
while True:
    connection.execute("BEGIN")
    connection.execute("SELECT count(*) FROM sprawl_outbox").fetchall()
    print("reading")
    time.sleep(float(sys.argv[2]))
    connection.execute("COMMIT")
"""


@postgresql_only
def test_a_row_that_commits_after_a_later_one_is_published(app, client, topic):
    app.start_relay()
    with closing(app.connect()) as slow:
        outbox.add(slow, topic, "first id")
        app.add(topic, "second id")
        app.wait_for_rows()
        slow.commit()
    app.wait_for_rows()
    assert payloads(client, topic) == [b"second id", b"first id"]


def test_a_commit_wakes_an_idle_relay(app, client, topic):
    """With SQLite, the relay's own query comes every 5 s, so these jobs would take 50 s."""
    with client.subscription(topic, topics=[topic]) as jobs:
        wait_for_log(app.start_relay(), "is active")
        began_s = time.monotonic()
        for number in range(10):
            time.sleep(0.1)  # Lets the relay become idle.
            app.add(topic, str(number))
            (job,) = until(lambda: jobs.fetch(1, wait_s=10))
            assert job.data == b"%d" % number and job.ack()
        assert time.monotonic() - began_s < 20


@postgresql_only
def test_a_relay_reconnects_if_only_its_notifications_end(app, client, topic):
    wait_for_log(relay := app.start_relay(), "is active")
    assert app.query(
        """SELECT pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE application_name = 'sprawl-outbox'
        AND pid NOT IN (SELECT pid FROM pg_locks WHERE locktype = 'advisory')"""
    )
    until(lambda: relay.log.count("is active") == 2, lambda: relay.log)
    app.add(topic, "job")
    app.wait_for_rows()
    assert payloads(client, topic) == [b"job"] and "Traceback" not in relay.log


@postgresql_only
@pytest.mark.parametrize(
    "cause", ["read-only", pytest.param("permission denied", marks=pytest.mark.long)]
)
def test_a_database_that_rejects_writes_is_logged_once(app, server, client, topic, cause):
    break_, repair = {
        "read-only": (
            "ALTER ROLE shop SET default_transaction_read_only = on",
            "ALTER ROLE shop RESET ALL",
        ),
        "permission denied": (
            "REVOKE UPDATE ON sprawl_outbox FROM shop",
            "GRANT ALL ON sprawl_outbox TO shop",
        ),
    }[cause]
    app.add(topic, "job")
    server.query(break_, user="postgres")
    try:
        wait_for_log(relay := app.start_relay(), cause)
        log = relay.log
        time.sleep(2.5)  # The relay reconnects twice.
        assert relay.log == log and cause in log.splitlines()[-1]
    finally:
        server.query(repair, user="postgres")
    until(lambda: "is active" in relay.log.removeprefix(log), lambda: relay.log)
    app.wait_for_rows()
    assert payloads(client, topic) == [b"job"]


@sqlite_only
def test_a_permanent_reader_of_a_database_in_wal_mode_stops_no_job(app, client, topic):
    app.query("PRAGMA journal_mode = WAL")
    app.add(topic, "before")
    with closing(app.connect()) as backup:
        backup.execute("BEGIN")
        backup.execute("SELECT count(*) FROM sprawl_outbox").fetchall()
        app.start_relay()
        app.wait_for_rows()
        app.add(topic, "after")
        app.wait_for_rows()
    assert payloads(client, topic) == [b"before", b"after"]


@pytest.mark.long
@sqlite_only
def test_the_relay_lets_the_wal_restart(app, topic):
    with closing(app.connect()) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        app.start_relay()
        for _ in range(60):
            outbox.add(connection, topic, bytes(1_000_000))
            connection.commit()
            app.wait_for_rows()
        assert Path(f"{app.url.removeprefix('sqlite:///')}-wal").stat().st_size < 40_000_000


@pytest.mark.medium
@sqlite_only
@pytest.mark.parametrize("mode", ["DELETE", "WAL"])
def test_overlapping_readers_do_not_starve_the_relay(app, client, topic, mode):
    app.query(f"PRAGMA journal_mode = {mode}")
    app.add(topic, "job")
    path = app.url.removeprefix("sqlite:///")
    readers = [
        app.enter_context(Program(sys.executable, "-c", _READER, path, read_s))
        for read_s in (0.037, 0.053, 0.071, 0.089)
    ]
    until(lambda: all(reader.lines() for reader in readers))
    app.start_relay()
    app.wait_for_rows()
    assert payloads(client, topic) == [b"job"]
    assert [reader.process.poll() for reader in readers] == [None] * 4


def test_a_second_relay_stands_by_and_takes_over(app, client, topic):
    wait_for_log(first := app.start_relay(), "is active")
    wait_for_log(second := app.start_relay(), "standing by")
    first.process.terminate()
    assert first.finish() == []
    app.add(topic, "job")
    app.wait_for_rows()
    assert payloads(client, topic) == [b"job"] and "This relay is active" in second.log


def test_a_rejected_row_holds_only_its_key_and_is_reported(app, client, topic):
    client.topics().put(topic, max_message_bytes=10)
    with app.transaction() as connection:
        for data, key in [("a1", "a"), ("a2" * 9, "a"), ("b1", "b"), ("a3", "a")]:
            outbox.add(connection, topic, data, key=key)
        outbox.add(connection, topic, "no key" * 9)
        outbox.add(connection, topic, "no key")
    app.query("UPDATE sprawl_outbox SET headers = '[' WHERE id = 5")
    relay = app.start_relay()
    wait_for_log(relay, "Row 2 ")
    app.add(topic, "a4", key="a")
    app.add(topic, "b2", key="b")
    app.wait_for_rows(4)
    assert payloads(client, topic) == [b"a1", b"b1", b"no key", b"b2"]
    status = app.command("status")
    assert status.returncode == 1 and "rows: 4\n" in status.stdout
    assert "row 2 rejected" in status.stdout and "malformed" in status.stdout

    assert "no failed row 4" in app.command("discard", 4).stderr
    assert app.command("discard", 5).returncode == 0
    client.topics().put(topic, max_message_bytes=100)
    assert app.command("retry", 2).returncode == 0
    app.wait_for_rows()
    assert payloads(client, topic)[4:] == [b"a2" * 9, b"a3", b"a4"]
    assert app.command("status").returncode == 0


@pytest.mark.parametrize("is_late", [False, True], ids=["at-once", "after-the-window"])
def test_a_repeated_row_revives_no_job(app, client, topic, is_late):
    client.topics().put(topic, partitions=2)
    with client.subscription(topic, topics=[topic]) as jobs:
        app.add(topic, "ran", key="k")
        cancelled = [app.add(topic, "x", key="k", idempotency_key=one) for one in (None, "own-id")]
        app.publish_and_crash()
        assert all(client.cancel(one, topic=topic) for one in cancelled)
        assert [job.data for job in jobs.fetch(10, wait_s=10) if job.ack()] == [b"ran"]
    if is_late:
        app.age_attempts()
    app.add(topic, "next", key="k")
    app.start_relay()
    app.wait_for_rows()
    assert payloads(client, topic) == [b"ran", b"x", b"x", b"next"]


@sqlite_only
def test_an_old_attempt_that_stored_nothing_is_repeated(app, client, topic):
    client.publish(topic, "earlier")
    app.add(topic, "sent")
    app.publish_and_crash()
    app.query("UPDATE sprawl_outbox SET job_id = 'never-sent', payload = x'6c6f7374'")
    app.age_attempts()
    app.start_relay()
    app.wait_for_rows()
    assert payloads(client, topic) == [b"earlier", b"sent", b"lost"]


@sqlite_only
@pytest.mark.parametrize("removal", ["purge", "delete"])
def test_an_old_attempt_that_cannot_be_checked_waits_for_an_operator(app, client, topic, removal):
    client.topics().put(topic)
    app.add(topic, "unknown", key="a")
    app.publish_and_crash()
    getattr(client.topics(), removal)(topic)
    app.age_attempts()
    app.add(topic, "behind", key="a")
    app.add(topic, "other", key="b")
    wait_for_log(app.start_relay(), "until you retry or discard it")
    app.wait_for_rows(2)
    assert payloads(client, topic) == [b"other"]
    assert "row 1 unknown" in app.command("status").stdout
    assert app.command("discard", 1).returncode == 0
    app.wait_for_rows()
    assert payloads(client, topic) == [b"other", b"behind"]


@sqlite_only
def test_a_cancelled_id_can_be_added_again(app, client, topic):
    client.subscriptions().put(topic, topics=[topic])
    app.start_relay()
    for _ in range(2):
        app.add(topic, "same", idempotency_key="trial-42")
        app.add(topic, "same", idempotency_key="trial-42")
        app.wait_for_rows()
        assert client.cancel("trial-42", topic=topic)
    assert payloads(client, topic) == [b"same"] * 2


@sqlite_only
def test_encrypted_overdue_and_handwritten_rows(app, node, topic):
    encryption = key_pair().encryption()
    app.add(topic, "plaintext", at="2020-01-01T00:00:00Z", encryption=encryption)
    assert b"plaintext" not in app.query("SELECT payload FROM sprawl_outbox")[0][0]
    insert = f"INSERT INTO sprawl_outbox (job_id, topic, key, payload) VALUES ('own', '{topic}-2',"
    with pytest.raises(sqlite3.IntegrityError):
        app.query(f"{insert} 5, x'41')")
    app.query(f"{insert} NULL, x'41')")
    app.start_relay()
    app.wait_for_rows()
    with Client(node.url, encryption=encryption) as client:
        assert payloads(client, topic) == [b"plaintext"]
    with Client(node.url) as client:
        assert payloads(client, f"{topic}-2") == [b"A"]


def test_a_forbidden_topic_does_not_block_the_others(tmp_path):
    with (
        Node(tmp_path / "node", secure=True) as node,
        Application(f"sqlite:///{tmp_path}/shop.db", node.url) as app,
    ):
        with app.transaction() as connection:
            for _ in range(600):
                outbox.add(connection, "secret", "x")
            outbox.add(connection, "jobs", "job")
        token = node.create_user("relay", publish=["jobs"])
        with Client(node.url, token=node.token) as admin:
            admin.topics().put("jobs")
            relay = app.start_relay(SPRAWL_TOKEN=token)
            app.wait_for_rows(600)
            assert payloads(admin, "jobs") == [b"job"]
        assert relay.log.count("Cannot publish to 'secret'") == 1 and token not in relay.log
        assert "row 1 retrying" in app.command("status").stdout


@pytest.mark.parametrize(
    "arguments",
    [
        ["--database", "postgresql://shop:hunter2@x@127.0.0.1/shop"],
        ["--database", "postgresql://shop:hunter2/x@127.0.0.1/shop"],
        ["--database", "postgresql://shop:hunter2%zz@127.0.0.1/shop"],
        ["--database", "postgresql://127.0.0.1:hunter2/shop"],
        ["--database", "postgresql://127.0.0.1/shop?password=a&hunter2"],
        ["--database", "mysql://shop:hunter2@127.0.0.1/shop"],
        ["postgresql://shop:hunter2@127.0.0.1/shop"],
    ],
)
def test_the_error_for_a_malformed_url_has_no_password(arguments):
    result = run_command("relay", *arguments)
    assert result.returncode == 2 and "URL" in result.stderr and "hunter2" not in result.stderr


@pytest.mark.needs("postgresql")
def test_connection_errors_have_no_password(server, node):
    url = server.url.replace("shop@", "nobody:hunter2@")
    with start_relay(url, node.url) as relay:
        wait_for_log(relay, 'role "nobody" does not exist')
        assert "hunter2" not in relay.log


def test_init_creates_the_table_that_the_relay_requires(app):
    app.query("DROP TABLE sprawl_outbox")
    assert "sprawl.outbox init" in app.command("relay").stderr
    assert [app.command(one).returncode for one in ("init", "init", "status")] == [0, 0, 0]
