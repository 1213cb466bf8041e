"""Fetching an issuer's keys over HTTP."""

import asyncio
import ssl
from contextlib import asynccontextmanager
from functools import partial

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa

from sprawl.security import logins
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.jwks import KeySet, parse_keys
from sprawl.security.jwks_source import DOCUMENT_BYTES_MAX, check_url, fetch_jwks
from sprawl.security.jwt_verifier import JwtVerifier
from sprawl.security.sessions import Sessions
from sprawl.system.clock import SystemClock
from tests.support.polling import async_until
from tests.support.security.issuer import Issuer
from tests.support.security.tls import Authority


@pytest.fixture
def issuer():
    with Issuer().serving() as issuer:
        yield issuer


@asynccontextmanager
async def verifying(issuer, folder, interval_s_min=0.01, **options):
    fetch = partial(fetch_jwks, issuer.url, "")
    key_set = KeySet(fetch, folder / "keys", interval_s_min=interval_s_min, **options)
    task = asyncio.create_task(key_set.run(lambda: None))
    try:
        await async_until(key_set.first_fetch_done.is_set)
        yield JwtVerifier(issuer.url, "sprawl", key_set, SystemClock()).verify
        assert not task.done()
    finally:
        task.cancel()


async def test_a_new_key_is_fetched_while_known_keys_keep_working(issuer, tmp_path):
    async with verifying(issuer, tmp_path) as verify:
        issuer.responsive.clear()
        issuer.add_key("next")
        assert verify(issuer.sign("next")) is None
        await async_until(lambda: issuer.fetches >= 2)
        assert verify(issuer.sign())
        issuer.responsive.set()
        await async_until(lambda: verify(issuer.sign("next")))


@pytest.mark.parametrize("case", ["published", "unpublished", "timeout"])
async def test_a_login_with_an_unknown_key_waits_for_the_fetch(issuer, tmp_path, monkeypatch, case):
    key_set = KeySet(partial(fetch_jwks, issuer.url, ""), tmp_path / "keys", interval_s_min=0.05)
    verifier = JwtVerifier(issuer.url, "sprawl", key_set, SystemClock())
    authenticator = RuleAuthenticator((), SystemClock(), lambda: [b"key"], verifier)
    sessions, results = Sessions(authenticator), []

    def log_in(token):
        attempt = logins.Attempt(logins.Credential("token", token), results.append, lambda: False)
        sessions.logins.submit("127.0.0.1", attempt)

    task = asyncio.create_task(key_set.run(authenticator.notify_change))
    try:
        await async_until(lambda: key_set._is_idle)
        if case == "unpublished":
            issuer.override = 200, issuer.jwks()
        issuer.add_key("next")
        log_in(issuer.sign("next"))
        log_in("not-a-jwt")
        assert results.pop().status == 401 and not results
        if case == "timeout":
            monkeypatch.setattr(logins, "_KEYS_WAIT_S", 0)
        else:
            await async_until(lambda: not key_set.is_refreshing)
        if case == "published":
            assert [one.name for one in results] == ["jwt:ada"]
        else:
            sessions.logins.forget_rejections()
            assert [one.status for one in results] == [401]
    finally:
        task.cancel()


async def test_the_periodic_fetch_drops_withdrawn_keys(issuer, tmp_path):
    async with verifying(issuer, tmp_path, refresh_s=0.02) as verify:
        token = issuer.sign()
        assert verify(token)
        issuer.add_key("first")
        await async_until(lambda: verify(token) is None)


async def test_unknown_keys_cause_no_fetch_within_the_interval(issuer, tmp_path, caplog):
    async with verifying(issuer, tmp_path, interval_s_min=299) as verify:
        for number in range(30):
            issuer.add_key(str(number))
            assert verify(issuer.sign(str(number))) is None
            await asyncio.sleep(0.005)
    assert issuer.fetches == caplog.text.count("rejected a JWT") == 1


@pytest.mark.parametrize(
    ("status", "body", "cause"),
    [
        (503, b"", "status 503"),
        (200, b"<html>", "not a JSON object"),
        (200, b'{"keys":[1,{"kty":[]},{"kty":"RSA"},{"kty":"oct","k":"YQ"}]}', "has no RSA"),
        pytest.param(200, b" " * (DOCUMENT_BYTES_MAX + 1), "exceeds", id="large"),
    ],
)
async def test_keys_survive_a_restart_during_an_outage(
    issuer, tmp_path, caplog, status, body, cause
):
    async with verifying(issuer, tmp_path):
        issuer.override = status, body
    async with verifying(issuer, tmp_path) as verify:
        await async_until(lambda: issuer.fetches > 3)
        token = issuer.sign()
        assert verify(token)
        assert caplog.text.count(cause) == 1
        issuer.add_key("first")
        issuer.override = None
        await async_until(lambda: verify(token) is None)


async def test_the_certificate_of_the_issuer_is_verified(tmp_path, monkeypatch):
    authority, tls = Authority(tmp_path), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*authority.issue("issuer"))
    with Issuer().serving(tls) as issuer:
        with pytest.raises(OSError, match="CERTIFICATE_VERIFY_FAILED"):
            await fetch_jwks(issuer.url, "")
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
        assert await fetch_jwks(issuer.url, "") == issuer.jwks()


async def test_a_redirect_is_followed_only_to_an_acceptable_url(issuer):
    with Issuer().serving() as target:
        issuer.override = 302, target.url.encode()
        assert await fetch_jwks(issuer.url, "") == target.jwks()
        issuer.override = 302, target.url.replace("http", "ftp").encode()
        with pytest.raises(ValueError, match="not an https:// URL"):
            await fetch_jwks(issuer.url, "")


def test_plain_http_is_rejected_beyond_loopback():
    with pytest.raises(ValueError, match="must use https"):
        check_url("http://issuer.invalid/keys")


async def test_discovery_requires_the_exact_issuer(issuer):
    with pytest.raises(ValueError, match="must match it exactly"):
        await fetch_jwks(f"{issuer.url}/", "")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
async def test_a_key_file_is_read_without_its_weak_keys(tmp_path, encoding):
    issuer, file = Issuer(), tmp_path / "jwks.json"
    issuer.add_key("weak", rsa.generate_private_key(65537, 1024), "RS256")
    file.write_text(issuer.jwks().decode(), encoding)
    assert [key.key_id for key in parse_keys(await fetch_jwks("", str(file)))] == ["first"]
