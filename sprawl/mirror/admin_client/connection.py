"""One authenticated connection to a broker, with one request in flight."""

import asyncio
import os
import ssl
from collections.abc import Mapping
from typing import Any, Final, NamedTuple, Self

from kio.index import load_request_schema

from sprawl.errors import InvalidRequest, NotAllowed, NotAvailable, Unavailable
from sprawl.kafka.codec import decode_response, encode_frame
from sprawl.kafka.errors import ProtocolError
from sprawl.limits import MIB
from sprawl.mirror.admin_client import apis
from sprawl.mirror.admin_client.apis import Api
from sprawl.mirror.admin_client.sasl import Login
from sprawl.mirror.admin_client.tls import create_context

_PROTOCOLS: Final = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
_RESPONSE_BYTES_MAX: Final = 256 * MIB
_TLS_RECORD_PREFIXES: Final = (b"\x15\x03", b"\x16\x03")


class Address(NamedTuple):
    """A broker's host and port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class ConnectionOptions:
    """The security settings of a cluster. Raises InvalidRequest."""

    def __init__(self, config: Mapping[str, str]) -> None:
        protocol = config.get("security.protocol", "PLAINTEXT").upper()
        if protocol not in _PROTOCOLS:
            raise InvalidRequest(
                f"security.protocol {protocol} is not one of {', '.join(_PROTOCOLS)}"
            )
        self.protocol: Final = protocol
        self.client_id: Final = config["client.id"]
        self.tls: Final = create_context(config) if protocol.endswith("SSL") else None
        self.login: Final = Login(config) if protocol.startswith("SASL") else None


class Connection:
    """Methods raise SprawlError or OSError, after which the connection must be closed."""

    def __init__(
        self, options: ConnectionOptions, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._options, self._reader, self._writer = options, reader, writer
        self._versions = {apis.API_VERSIONS.key: (0, 0)}
        self._requests_count = 0

    @classmethod
    async def open(cls, address: Address, options: ConnectionOptions) -> Self:
        """Connect, negotiate the versions and log in."""
        connection = cls(options, *await asyncio.open_connection(*address, ssl=options.tls))
        try:
            offered = apis.checked(await connection.request(apis.API_VERSIONS, {})).api_keys
            connection._versions = {it.api_key: (it.min_version, it.max_version) for it in offered}
            if options.login:
                await connection._log_in(options.login, address.host)
        except BaseException:
            connection.close()
            raise
        return connection

    def close(self) -> None:
        """Close the socket at once."""
        self._writer.transport.abort()

    async def request(self, api: Api, fields: Mapping[str, Any]) -> Any:
        """Send the highest common version. Raise NotAvailable if there is none."""
        lowest, highest = self._versions.get(api.key, (0, -1))
        if (version := min(highest, api.version_max)) < max(lowest, api.version_min):
            raise NotAvailable(f"the broker does not support {api.name} version {api.version_min}")
        self._requests_count += 1
        header = {
            "request_api_key": api.key,
            "request_api_version": version,
            "correlation_id": self._requests_count,
            "client_id": self._options.client_id,
        }
        self._writer.write(encode_frame(load_request_schema(api.key, version), header, fields))
        try:
            size = _parse_size(await self._reader.readexactly(4))
            if int.from_bytes(await self._reader.readexactly(4)) != self._requests_count:
                raise Unavailable("the response is not for this request; is this a Kafka port?")
            return decode_response(api.key, version, await self._reader.readexactly(size - 4))
        except asyncio.IncompleteReadError, ConnectionError:
            raise ConnectionResetError(f"the connection was closed{self._close_hint()}") from None
        except ProtocolError as error:
            raise Unavailable(f"the {api.name} response is malformed: {error}") from None

    def _close_hint(self) -> str:
        """Name the likely cause, if the broker has closed the connection during its setup."""
        if self._requests_count == 1:
            return f"; check that this is a Kafka port for {self._options.protocol}"
        if self._requests_count == 2 and self._options.login is None:
            return "; if the port needs SASL, set security.protocol and sasl.mechanism"
        return ""

    async def _log_in(self, login: Login, host: str) -> None:
        response = await self.request(apis.SASL_HANDSHAKE, {"mechanism": login.mechanism})
        if response.error_code:
            offered = ", ".join(response.mechanisms) or "no SASL mechanism"
            raise NotAllowed(f"sasl.mechanism is {login.mechanism}, but the port offers {offered}")

        async def exchange(message: bytes) -> bytes:
            result = await self.request(apis.SASL_AUTHENTICATE, {"auth_bytes": message})
            return bytes(apis.checked(result).auth_bytes)

        await login.authenticate(exchange, host)


def describe_failure(error: OSError) -> str:
    """Explain a network or TLS error."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not trusted: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return f"TLS failed ({error.reason}); check security.protocol and the client certificate"
    if isinstance(error, TimeoutError):
        return "it did not respond in time"
    if error.errno and error.errno > 0:
        return os.strerror(error.errno)
    return error.strerror or str(error) or "the connection was closed; check security.protocol"


def _parse_size(prefix: bytes) -> int:
    if prefix == b"HTTP":
        raise InvalidRequest(
            "this is an HTTP port; use the Kafka port, which is -kafkaPort in Sprawl"
        )
    if prefix.startswith(_TLS_RECORD_PREFIXES):
        raise InvalidRequest("the port uses TLS; set security.protocol to SSL or SASL_SSL")
    if not 4 <= (size := int.from_bytes(prefix)) <= _RESPONSE_BYTES_MAX:
        raise Unavailable(f"a response starts with the bytes {prefix!r}; is this a Kafka port?")
    return size
