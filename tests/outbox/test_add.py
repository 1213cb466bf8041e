"""``outbox.add`` through each library: only a committed row becomes a job."""

import asyncio
import sqlite3
import sys
from contextlib import closing
from datetime import datetime

import psycopg
import pytest
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from sprawl import outbox
from sprawl.client import Job, JobBatch
from sprawl.errors import InvalidRequest, TooLarge
from tests.outbox.application import payloads
from tests.support.polling import until
from tests.support.programs.child_process import Program

_DJANGO = """
import sys
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.db import connection, transaction
from sprawl import outbox

url, topic = urlsplit(sys.argv[1]), sys.argv[2]
engine = "sqlite3" if url.scheme == "sqlite" else url.scheme
database = {"NAME": url.path[1:], "HOST": url.hostname, "PORT": url.port, "USER": url.username}
settings.configure(DATABASES={"default": {"ENGINE": f"django.db.backends.{engine}", **database}})
django.setup()
outbox.create_table(connection)
with transaction.atomic():
    outbox.add(connection, topic, "django", key="k")
    with transaction.atomic():
        outbox.add(connection, topic, "rolled back")
        transaction.set_rollback(True)
"""
_DJANGO_READS_FIRST = """
import sys, time

import django
from django.conf import settings
from django.db import connection, transaction
from sprawl import outbox

path, topic, pause_s, checkpoint_pages = sys.argv[1:]
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": path}})
django.setup()
connection.cursor().execute(f"PRAGMA wal_autocheckpoint = {checkpoint_pages}")
for _ in range(200):
    with transaction.atomic(), connection.cursor() as cursor:
        (count,) = cursor.execute("SELECT count(*) FROM orders").fetchone()
        time.sleep(0.005)
        cursor.execute("INSERT INTO orders VALUES (%s)", [count])
        outbox.add(connection, topic, str(count), key="k")
    time.sleep(float(pause_s))
"""


def _sqlalchemy_url(app):
    return app.url.replace("postgresql:", "postgresql+psycopg:")


async def _add_with_asyncio(app, topic):
    engine = create_async_engine(_sqlalchemy_url(app))
    async with await psycopg.AsyncConnection.connect(app.url) as plain, AsyncSession(engine) as orm:
        for connection in (plain, orm):
            with pytest.raises(TypeError, match="add_async"):
                outbox.add(connection, topic, "not awaited")
            await outbox.add_async(connection, topic, "rolled back")
            await connection.rollback()
            await outbox.add_async(connection, topic, "asyncio")
            await connection.commit()
    await engine.dispose()


def test_only_committed_rows_of_each_library_are_published(app, client, topic):
    engine = sqlalchemy.create_engine(_sqlalchemy_url(app))
    with closing(app.connect()) as plain, Session(engine) as session, engine.connect() as core:
        for name, connection in {"db-api": plain, "session": session, "core": core}.items():
            outbox.create_table(connection)
            outbox.add(connection, topic, "rolled back")
            connection.rollback()
            outbox.add(connection, topic, name)
            connection.commit()
    with pytest.raises(TypeError, match="Session or Connection, not sqlalchemy"):
        outbox.add(engine, topic, "outside a transaction")
    engine.dispose()
    with Program(sys.executable, "-c", _DJANGO, app.url, topic) as django:
        django.finish()
    expected = [b"db-api", b"session", b"core", b"django"]
    if not app.is_sqlite:
        asyncio.run(_add_with_asyncio(app, topic))
        expected += [b"asyncio"] * 2
    text = "é'); DROP TABLE sprawl_outbox; -- %s ? :key"
    options = {"key": b"\0\xff", "headers": {"Note": text}, "ttl_s": 7200, "delay_s": 3600}
    client.subscriptions().put(topic, topics=[topic])
    job_id = app.add(topic, json=[text], **options)

    app.start_relay()
    app.wait_for_rows()
    assert payloads(client, topic)[:-1] == expected
    *_, last = client.read(topic, follow=False)
    assert (last.json(), last.key, last.headers["Note"]) == ([text], b"\0\xff", text)
    assert (last.idempotency_key, last.ttl_s) == (job_id, 7200)
    assert last.content_type == "application/json"
    assert [one.state for one in client.explain(job_id).subscriptions] == ["delayed"]


@pytest.mark.long
@pytest.mark.parametrize("pause_s", ["0", "0.005"])
@pytest.mark.parametrize("mode", ["DELETE", "WAL", "checkpointed WAL"])
@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
def test_the_relay_fails_no_deferred_transaction(app, client, topic, pause_s, mode):
    app.query(f"PRAGMA journal_mode = {mode.split()[-1]}")
    checkpoint_pages = 1 if mode == "checkpointed WAL" else 1_000
    app.query("CREATE TABLE orders (id integer PRIMARY KEY)")
    relay = app.start_relay()
    until(lambda: "is active" in relay.log, lambda: relay.log)
    path = app.url.removeprefix("sqlite:///")
    arguments = path, topic, pause_s, checkpoint_pages
    with Program(sys.executable, "-c", _DJANGO_READS_FIRST, *arguments) as django:
        django.finish()
    app.wait_for_rows()
    assert payloads(client, topic) == [b"%d" % number for number in range(200)]


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"topic": "a b"}, InvalidRequest, "topic name 'a b'"),
        ({"data": 5}, TypeError, "json="),
        ({"json": 1}, TypeError, "either data or json"),
        ({"delay": 5}, TypeError, "unknown option 'delay'"),
        ({"delay_s": -1}, InvalidRequest, "delay_s"),
        ({"at": datetime(2030, 1, 1)}, InvalidRequest, "time zone"),  # noqa: DTZ001
        ({"at": "é"}, InvalidRequest, "RFC 3339"),
        ({"at": "tomorrow"}, InvalidRequest, "RFC 3339"),
        ({"at": "2030-01-31 09:00:00"}, InvalidRequest, "with a zone"),
        ({"durability": "fast"}, InvalidRequest, "durability"),
        ({"partition": -1}, InvalidRequest, "partition"),
        ({"tombstone": True}, TypeError, "no data"),
        ({"on_duplicate": "replace"}, InvalidRequest, "needs an idempotency_key"),
        ({"max_delay_s": 5}, InvalidRequest, "need on_duplicate"),
        ({"idempotency_key": "outbox-1"}, InvalidRequest, "reserved"),
        ({"idempotency_key": "x" * 256}, InvalidRequest, "256 bytes"),
        ({"key": "x" * 100_000}, TooLarge, "key"),
    ],
)
def test_an_invalid_job_fails_in_the_application(arguments, error, message):
    with closing(sqlite3.connect(":memory:")) as connection:
        outbox.create_table(connection)
        with pytest.raises(error, match=message):
            outbox.add(connection, **{"topic": "jobs", "data": "x"} | arguments)
        assert not connection.execute("SELECT * FROM sprawl_outbox").fetchall()


@pytest.mark.parametrize(
    ("arguments", "error", "message"),
    [
        ({"batch_id": "a/b"}, InvalidRequest, "job batch id 'a/b'"),
        ({"on_failure": "retry"}, InvalidRequest, "on_failure"),
        ({"jobs": ["x"]}, TypeError, "expected a Job"),
        ({"subscription": "a b"}, InvalidRequest, "subscription name 'a b'"),
        ({"subscription": None}, TypeError, "subscription must be str"),
        ({"jobs": [JobBatch([Job("a b", "x")])]}, InvalidRequest, "topic name 'a b'"),
        ({"jobs": [JobBatch([], on_failure="retry")]}, InvalidRequest, "on_failure"),
        ({"then": Job("jobs", "x", at="tomorrow")}, InvalidRequest, "RFC 3339"),
    ],
)
def test_an_invalid_job_batch_fails_in_the_application(arguments, error, message):
    with closing(sqlite3.connect(":memory:")) as connection, pytest.raises(error, match=message):
        outbox.submit_batch(
            connection, **{"batch_id": "b", "subscription": "s", "jobs": []} | arguments
        )
