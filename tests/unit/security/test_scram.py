"""The SCRAM exchange against the example in RFC 7677, and the throttling of failed proofs."""

import asyncio
from base64 import b64decode
from types import SimpleNamespace

from sprawl.security import scram
from sprawl.security.authenticator import RuleAuthenticator
from sprawl.security.logins import Attempt, Credential, Logins


def test_the_example_of_rfc_7677(monkeypatch):
    salt, suffix = b"W22ZaJ0SNY7soEsUEjb6gQ==", "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0"
    fixed = SimpleNamespace(token_bytes=lambda _: b64decode(salt), token_hex=lambda _: suffix)
    monkeypatch.setattr(scram, "secrets", fixed)
    verifier = scram.Verifier.derive("SCRAM-SHA-256", "pencil")
    exchange = scram.ScramExchange(b"n,,n=user,r=rOprNGfwEbeRWgbNEkqO", {"user": [verifier]}.get)
    nonce = b"rOprNGfwEbeRWgbNEkqO" + suffix.encode()
    assert exchange.server_first == b"r=%b,s=%b,i=4096" % (nonce, salt)
    final = b"c=biws,r=%b,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=" % nonce
    signature = b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
    assert exchange.finish(final) == (verifier.stored_key, signature)


def test_repeated_failures_of_an_unknown_user_are_throttled():
    async def count_immediate_results():
        logins, results = Logins(RuleAuthenticator((), None, lambda: [b"key"])), []
        attempt = Attempt(Credential("scram", "00" * 32, "unknown"), results.append, lambda: False)
        for _ in range(1_000):
            logins.submit("127.0.0.1", attempt)
        return len(results)

    assert asyncio.run(count_immediate_results()) < 1_000
