"""Certificate and CA rotation on a live listener, using the same event loop as a node."""

import asyncio
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

import pytest
import uvloop

from sprawl.errors import StartError
from sprawl.security import Certificates
from sprawl.security.authority import create_authority
from sprawl.security.certificates import authority_warning, first_authority_validity
from sprawl.system.clock import SECOND_NS
from tests.support.programs.push_receiver import Authority

GREETING: Final = b"hello"
HOST: Final = "127.0.0.1"


@pytest.fixture
def old(tmp_path: Path) -> Authority:
    return authority(tmp_path / "old")


@pytest.fixture
def new(tmp_path: Path) -> Authority:
    return authority(tmp_path / "new")


def authority(folder: Path) -> Authority:
    folder.mkdir()
    return Authority(folder, folder.name)


def certificates(folder: Path, by: Authority, *others: Authority) -> Certificates:
    by.equip(folder, "node", *others)
    return Certificates(folder)


@asynccontextmanager
async def listening(known: Certificates) -> AsyncIterator[int]:
    """Yield the port of a server that greets each authenticated client."""

    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(GREETING)
        writer.close()

    async with await asyncio.start_server(greet, HOST, 0, ssl=known.accepting) as server:
        yield server.sockets[0].getsockname()[1]


async def can_connect(port: int, known: Certificates) -> bool:
    """Return True if mutual authentication succeeds."""
    try:
        reader, writer = await asyncio.open_connection(HOST, port, ssl=known.dialing)
        greeting = await reader.read()
    except ssl.SSLError:
        return False
    writer.close()
    # The server verifies the client last, and closes the connection on failure.
    return greeting == GREETING


def test_ca_is_rotated_without_restarting_the_listener(
    tmp_path: Path, old: Authority, new: Authority
) -> None:
    before = certificates(tmp_path / "before", old, new)
    after = certificates(tmp_path / "after", new, old)

    async def replace() -> None:
        known = certificates(tmp_path / "own", old)
        async with listening(known) as port:
            assert [await can_connect(port, peer) for peer in (before, after)] == [True, False]
            old.equip(tmp_path / "own", "node", new)
            assert known.renew()
            assert [await can_connect(port, peer) for peer in (before, after)] == [True, True]
            new.equip(tmp_path / "own", "node")
            assert known.renew()
            assert [await can_connect(port, peer) for peer in (before, after)] == [False, True]

    uvloop.run(replace())


def test_client_rejects_a_server_whose_ca_was_removed(
    tmp_path: Path, old: Authority, new: Authority
) -> None:
    async def dial() -> None:
        known = certificates(tmp_path / "own", new, old)
        async with listening(certificates(tmp_path / "peer", old, new)) as port:
            assert await can_connect(port, known)
            new.equip(tmp_path / "own", "node")
            assert known.renew()
            assert not await can_connect(port, known)

    uvloop.run(dial())


def test_no_session_is_resumed(tmp_path: Path, old: Authority) -> None:
    known = certificates(tmp_path / "own", old)

    def greeted(port: int, session: ssl.SSLSession | None) -> tuple[bool, ssl.SSLSession | None]:
        plain = socket.create_connection((HOST, port))
        with known.dialing.wrap_socket(plain, session=session) as link:
            assert link.recv(len(GREETING)) == GREETING
            return bool(link.session_reused), link.session

    async def resume() -> None:
        async with listening(known) as port:
            _, session = await asyncio.to_thread(greeted, port, None)
            assert session is not None
            assert not session.has_ticket
            is_resumed, _ = await asyncio.to_thread(greeted, port, session)
            assert not is_resumed

    uvloop.run(resume())


def test_mismatched_files_leave_the_current_certificates_in_use(
    tmp_path: Path, old: Authority, new: Authority
) -> None:
    known, peer = certificates(tmp_path / "own", old), certificates(tmp_path / "peer", old)
    key = (tmp_path / "own/tls.key").read_bytes()

    async def mismatch_files() -> None:
        async with listening(known) as port:
            new.equip(tmp_path / "own", "node")
            (tmp_path / "own/tls.key").write_bytes(key)
            with pytest.raises(StartError, match="cannot use the cluster's certificates"):
                known.renew()
            assert await can_connect(port, peer)

    uvloop.run(mismatch_files())


def test_expiry_warning_starts_days_in_advance(tmp_path: Path, old: Authority) -> None:
    def near(life: timedelta) -> timedelta:
        """Return how long before expiry the warning starts, to the hour."""
        old.life = life
        old.equip(tmp_path / "own", "node")
        assert known.renew()
        now_ns = time.time_ns()
        assert abs(known.end_ns - now_ns - life.total_seconds() * SECOND_NS) < 60 * SECOND_NS
        hours = range(24 * 365)
        first = next(
            h for h in hours if not known.is_near_end(known.end_ns - h * 3_600 * SECOND_NS)
        )
        return timedelta(hours=first - 1)

    known = certificates(tmp_path / "own", old)
    assert not known.is_near_end(time.time_ns())
    assert near(timedelta(days=89)) == timedelta(days=7)
    assert near(timedelta(days=9)) == timedelta(days=2)
    with pytest.raises(StartError, match=r"tls\.crt expired at "):
        near(timedelta(hours=-1))
    assert not known.is_near_end(time.time_ns())
    assert Certificates(tmp_path / "own").is_near_end(time.time_ns())


def test_the_first_ca_to_expire_is_reported_unless_it_was_renewed() -> None:
    def pem(name: str, age_days: int) -> str:
        return create_authority(name, datetime.now(UTC) - timedelta(age_days)).certificate_pem

    def warning(*files: str) -> str:
        return authority_warning(first_authority_validity(*files), "ca.crt", time.time_ns())

    ending, fresh = pem("first", 3_648), pem("second", 0)
    assert warning(fresh, ending).startswith("a CA certificate in ca.crt expires at ")
    assert " expired at " in warning(pem("first", 4_000))
    assert warning(fresh) == warning(ending + pem("first", 0)) == warning("") == ""
