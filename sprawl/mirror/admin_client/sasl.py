"""The client side of the SASL mechanisms, configured by librdkafka's ``sasl.*`` properties."""

import asyncio
import base64
import hashlib
import hmac
import json
import secrets
import urllib.error
import urllib.request
from collections.abc import Awaitable, Callable, Mapping
from http.client import HTTPException
from typing import Final
from urllib.parse import urlencode, urlsplit

from sprawl.errors import InvalidRequest, NotAllowed, Unavailable
from sprawl.mirror.admin_client import kerberos
from sprawl.util.tls import client_context

Exchange = Callable[[bytes], Awaitable[bytes]]
"""Sends one SASL message, and returns the broker's."""

_PASSWORD: Final = ("sasl.username", "sasl.password")
_OAUTH: Final = "sasl.oauthbearer."
_REQUIRED: Final = {
    "PLAIN": _PASSWORD,
    "SCRAM-SHA-256": _PASSWORD,
    "SCRAM-SHA-512": _PASSWORD,
    "OAUTHBEARER": (f"{_OAUTH}token.endpoint.url", f"{_OAUTH}client.id", f"{_OAUTH}client.secret"),
    "GSSAPI": (),
}
_ITERATIONS_MAX: Final = 1_000_000
_TOKEN_TIMEOUT_S: Final = 10
_TOKEN_RESPONSE_BYTES_MAX: Final = 1 << 20


class Login:
    """A mechanism with its credentials. Raises InvalidRequest if they are incomplete."""

    def __init__(self, config: Mapping[str, str]) -> None:
        # Kafka's clients default to GSSAPI. Without its properties, an omission is more likely.
        has_kerberos = any(name.startswith("sasl.kerberos.") for name in config)
        self.mechanism: Final = config.get("sasl.mechanism", "GSSAPI" if has_kerberos else "")
        self._config = config
        if self.mechanism not in _REQUIRED:
            found = f"{self.mechanism} is not supported" if self.mechanism else "is missing"
            raise InvalidRequest(f"sasl.mechanism {found}; set it to one of {', '.join(_REQUIRED)}")
        if missing := [name for name in _REQUIRED[self.mechanism] if name not in config]:
            raise InvalidRequest(
                f"{self.mechanism} needs {' and '.join(missing)}, or the same in sasl.jaas.config"
            )

    async def authenticate(self, exchange: Exchange, host: str) -> None:
        """Run the mechanism with the broker on ``host``. Raise SprawlError."""
        if self.mechanism == "GSSAPI":
            await kerberos.log_in(exchange, self._config, host)
            return
        if self.mechanism == "OAUTHBEARER":
            token = await asyncio.to_thread(self._fetch_token)
            extensions = filter(None, self._config.get(f"{_OAUTH}extensions", "").split(","))
            fields = "\x01".join(("n,,", f"auth=Bearer {token}", *extensions, "", ""))
            if reason := await exchange(fields.encode()):
                raise NotAllowed(f"the token was rejected: {reason[:200].decode(errors='replace')}")
            return
        user, password = (self._config[name] for name in _PASSWORD)
        if self.mechanism == "PLAIN":
            await exchange(f"\0{user}\0{password}".encode())
        else:
            await _run_scram(exchange, f"sha{self.mechanism[-3:]}", user, password)

    def _fetch_token(self) -> str:
        """Get an access token with OAuth's client credentials grant."""
        url, client, secret = (self._config[name] for name in _REQUIRED["OAUTHBEARER"])
        if urlsplit(url).scheme not in {"http", "https"}:
            raise InvalidRequest(f"{_OAUTH}token.endpoint.url must be an HTTP or HTTPS URL")
        form = {"grant_type": "client_credentials", "scope": self._config.get(f"{_OAUTH}scope")}
        body = urlencode({name: value for name, value in form.items() if value}).encode()
        request = urllib.request.Request(url, body)  # noqa: S310 - the scheme is checked above
        request.add_unredirected_header(
            "Authorization", f"Basic {_encode(f'{client}:{secret}'.encode())}"
        )
        try:
            context = client_context(
                self._config.get("https.ca.location", ""),
                ca_pem=self._config.get("https.ca.pem", ""),
            )
            opener = urllib.request.build_opener(urllib.request.HTTPSHandler(context=context))
            with opener.open(request, timeout=_TOKEN_TIMEOUT_S) as response:
                return str(json.loads(response.read(_TOKEN_RESPONSE_BYTES_MAX))["access_token"])
        except urllib.error.HTTPError as error:
            error.close()
            kind = NotAllowed if error.code in {400, 401, 403} else Unavailable
            raise kind(f"the OAuth token endpoint responded with {error.code}") from None
        except (OSError, HTTPException) as error:
            raise Unavailable(f"cannot reach the OAuth token endpoint: {error}") from None
        except KeyError, TypeError, ValueError:
            raise Unavailable("the OAuth token endpoint's response has no access_token") from None


async def _run_scram(exchange: Exchange, digest: str, user: str, password: str) -> None:
    """Log in as RFC 5802 describes. Like Kafka, do not normalize the password."""
    nonce = secrets.token_hex(16)
    first = f"n={user.replace('=', '=3D').replace(',', '=2C')},r={nonce}"
    challenge = (await exchange(f"n,,{first}".encode())).decode(errors="replace")
    fields = {one[:1]: one[2:] for one in challenge.split(",")}
    try:
        salt, iterations = base64.b64decode(fields["s"]), int(fields["i"])
        is_valid = fields["r"].startswith(nonce) and 0 < iterations <= _ITERATIONS_MAX
    except KeyError, ValueError:
        is_valid = False
    if not is_valid:
        raise NotAllowed("the broker sent an invalid SCRAM challenge")
    salted = await asyncio.to_thread(
        hashlib.pbkdf2_hmac, digest, password.encode(), salt, iterations
    )
    final = f"c=biws,r={fields['r']}"
    signed = f"{first},{challenge},{final}".encode()
    client_key = hmac.digest(salted, b"Client Key", digest)
    signature = hmac.digest(hashlib.new(digest, client_key).digest(), signed, digest)
    proof = bytes(a ^ b for a, b in zip(client_key, signature, strict=True))
    verifier = await exchange(f"{final},p={_encode(proof)}".encode())
    expected = hmac.digest(hmac.digest(salted, b"Server Key", digest), signed, digest)
    if not hmac.compare_digest(verifier.split(b",")[0], f"v={_encode(expected)}".encode()):
        raise NotAllowed("the broker could not prove that it knows the password")


def _encode(data: bytes) -> str:
    return base64.b64encode(data).decode()
