"""A standby relay takes over in the documented time, and every job is published once."""

import signal
import uuid
from contextlib import closing

import pytest

from sprawl.outbox._database import SESSION_TIMEOUT_S
from tests.outbox.application import Application, payloads, wait_for_log
from tests.support.polling import until
from tests.support.programs.child_process import Program
from tests.support.programs.postgresql import run_postgresql

pytestmark = [pytest.mark.long, pytest.mark.needs("postgresql")]

# For a busy machine. It is below the session timeout, which a killed relay must not wait for.
_SLACK_S = 15
_SOCKET = f"sprawl-{uuid.uuid4().hex}"
_ORDER = """WITH new AS (INSERT INTO orders DEFAULT VALUES RETURNING id)
INSERT INTO sprawl_outbox (job_id, topic, payload)
SELECT 'outbox-' || gen_random_uuid(), '{}', id::text::bytea FROM new;"""
# Makes the query for payloads wait for the advisory lock 1.
_GATE = """ALTER TABLE sprawl_outbox ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
CREATE POLICY gate ON sprawl_outbox USING (
    current_query() NOT LIKE '%content_type, ttl_s%' OR pg_advisory_xact_lock_shared(1)::text = ''
) WITH CHECK (true)"""


@pytest.fixture
def server():
    with run_postgresql(unix_socket_directories=f"@{_SOCKET}") as server:
        yield server


def _start_relays(app):
    wait_for_log(active := app.start_relay(), "is active")
    wait_for_log(standby := app.start_relay(), "standing by")
    return active, standby


def _check_takeover(standby, documented_s):
    timeout_s = documented_s + _SLACK_S
    until(lambda: "This relay is active" in standby.log, lambda: standby.log, timeout_s=timeout_s)


@pytest.mark.parametrize("commits_per_s", [0, 1_000])
@pytest.mark.parametrize("stop", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_a_standby_takes_over(node, client, server, topic, tmp_path, stop, commits_per_s):
    with Application(server.url, node.url) as app:
        app.query("CREATE TABLE orders (id bigserial)")
        active, standby = _start_relays(app)
        if commits_per_s:
            (script := tmp_path / "order.sql").write_text(_ORDER.format(topic))
            options = "-n", "-c4", "-T600", f"-R{commits_per_s}", f"-f{script}"
            writers = app.enter_context(Program(f"{server.programs}/pgbench", *options, app.url))
            app.wait_for_query("SELECT 1 FROM orders WHERE id = 1000")
        active.process.send_signal(stop)
        _check_takeover(standby, SESSION_TIMEOUT_S if stop == signal.SIGSTOP else 1)
        if stop == signal.SIGSTOP:
            active.process.send_signal(signal.SIGCONT)
            wait_for_log(active, "standing by")
        if commits_per_s:
            writers.kill()
            sessions = "SELECT 1 FROM pg_stat_activity WHERE application_name = 'pgbench'"
            until(lambda: not app.query(sessions))
        app.query(_ORDER.format(topic))
        app.wait_for_rows()
        committed = [number for (number,) in app.query("SELECT id FROM orders ORDER BY id")]
        assert sorted(map(int, payloads(client, topic))) == committed


@pytest.mark.parametrize("host", ["127.0.0.1", f"%40{_SOCKET}"], ids=["tcp", "unix"])
def test_a_relay_that_freezes_with_full_sockets_is_replaced(node, client, server, topic, host):
    with Application(server.url.replace("127.0.0.1", host), node.url) as app:
        app.query(_GATE)
        frozen, standby = _start_relays(app)
        with closing(app.connect()) as gate:
            gate.execute("SELECT pg_advisory_lock(1)")
            app.query(
                f"""INSERT INTO sprawl_outbox (job_id, topic, payload)
                SELECT n, '{topic}', repeat('x', 900000)::bytea FROM generate_series(1, 5) AS n"""
            )
            app.wait_for_query("SELECT 1 FROM pg_locks WHERE NOT granted")
            frozen.process.send_signal(signal.SIGSTOP)
        # These fill the socket of its other session, as some minutes of commits would.
        app.query(
            "SELECT pg_notify('sprawl_outbox', repeat('x', 7000) || n)"
            " FROM generate_series(1, 3000) AS n"
        )
        blocked = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'ClientWrite'"
        until(lambda: app.query(blocked) == [(2,)], lambda: app.query(blocked))
        _check_takeover(standby, SESSION_TIMEOUT_S)
        app.wait_for_rows()
        # A listener that remained would make the server's notification queue fill, and commits fail.
        until(lambda: app.query(blocked) == [(0,)])
        frozen.process.send_signal(signal.SIGCONT)
        wait_for_log(frozen, "standing by")
        assert len(payloads(client, topic)) == 5
