"""Decode a request, run its handler and encode the response."""

import logging
from asyncio import Future
from collections.abc import Iterable
from functools import partial
from typing import Final

from sprawl.broker.local_broker import LocalBroker
from sprawl.broker.pacing import INLINE_BYTES_MAX, offload_if_large
from sprawl.common.native_types import OversizedRequest
from sprawl.kafka.api import Api, Call, Fields
from sprawl.kafka.brokers import Brokers
from sprawl.kafka.codec import Decoder, encode_response
from sprawl.kafka.error_responses import failure_response, oversized_response
from sprawl.kafka.errors import ErrorCode, ProtocolError, TooManyItems
from sprawl.kafka.login import Login
from sprawl.kafka.sasl import authenticate_raw

_log: Final = logging.getLogger("sprawl.kafka")

_API_VERSIONS: Final = 18
_SASL_AUTHENTICATE: Final = 36
# Makes clients use a new epoch for each transaction, and add its partitions implicitly (KIP-890).
_FEATURES: Final[Fields] = {
    "supported_features": [{"name": "transaction.version", "min_version": 1, "max_version": 2}],
    "finalized_features_epoch": 1,
    "finalized_features": [
        {"name": "transaction.version", "min_version_level": 2, "max_version_level": 2}
    ],
}


class Dispatcher:
    """Serves ApiVersions and the APIs that have a Python handler."""

    def __init__(self, apis: Iterable[Api], node: LocalBroker, brokers: Brokers) -> None:
        self._node: Final = node
        self._brokers: Final = brokers
        self.is_anonymous: Final = brokers.listener.is_anonymous
        own = Api(_API_VERSIONS, 0, 4, self._api_versions, is_public=True)
        self._apis: Final = {api.key: api for api in (*apis, own)}

    def try_fast_path(self, frame: bytes, login: Login) -> Future[bytes] | None:
        """Start a request on its API's fast path, or return None if it needs ``respond``."""
        api = self._apis.get(int.from_bytes(frame[:2]))
        if api is None or api.fast_path is None or login.is_required or login.sasl is not None:
            return None
        if len(frame) > INLINE_BYTES_MAX:
            return None
        try:
            decoder = Decoder(frame)
            key, version, correlation_id, client_id = decoder.header
            if not api.version_min <= version <= api.version_max:
                return None
            request = decoder.body(has_rows=True)
            call = Call(request, version, client_id, login, self._node, self._brokers)
            return api.fast_path(call, partial(encode_response, key, version, correlation_id))
        except ProtocolError, TooManyItems:
            return None
        except Exception:  # noqa: BLE001 # logged, and the handler responds
            _log.exception("The fast path of a Kafka request failed")
            return None

    async def respond(self, frame: bytes, login: Login) -> bytes:
        """Return the response frame. Raises ProtocolError if the connection must close instead."""
        if login.sasl is not None and login.sasl.is_raw:
            return await authenticate_raw(login, self._node.authenticator, frame)
        decoder = Decoder(frame)
        key, version, correlation_id, client_id = decoder.header
        api = self._apis.get(key)
        if login.is_required and not (api and api.is_public):
            reason = "this node requires a credential; use SASL PLAIN, SCRAM or OAUTHBEARER"
            login.record_denial("-", reason, 401)
            raise ProtocolError(reason)
        if api is None or api.handler is None or not api.version_min <= version <= api.version_max:
            if key != _API_VERSIONS:
                raise ProtocolError(f"version {version} of API {key} is not supported")
            # A newer client retries with a version from this list.
            fields: Fields = {
                "error_code": ErrorCode.unsupported_version,
                "api_keys": self._versions(),
            }
            return encode_response(key, 0, correlation_id, fields)
        size = len(frame)
        try:
            if api.decode is None:
                request = await offload_if_large(size, decoder.body)
            else:
                request = api.decode(frame)
        except TooManyItems as error:
            return await self.reject(
                OversizedRequest(key, version, correlation_id, str(error)), login
            )
        # An error response needs the fields of a natively decoded request.
        unread = None if api.decode is None else decoder
        # No budget covers the frame of a JoinGroup while it waits.
        del frame, decoder
        call = Call(request, version, client_id, login, self._node, self._brokers)
        try:
            encode = partial(encode_response, key, version, correlation_id, await api.handler(call))
            return await offload_if_large(size, encode)
        except ProtocolError:
            raise
        except Exception as error:  # noqa: BLE001 # logged and reported to the client
            login.has_failed |= api.is_public
            request = request if unread is None else await offload_if_large(size, unread.body)
            return await failure_response(request, correlation_id, error)

    async def reject(self, request: OversizedRequest, login: Login) -> bytes:
        """Return an error response. Raises ProtocolError if the connection must close instead."""
        if request.key == _SASL_AUTHENTICATE:
            login.record_denial("SaslAuthenticate", request.reason, 401)
        api = self._apis.get(request.key)
        if api is None or not api.version_min <= request.version <= api.version_max:
            raise ProtocolError(request.reason)
        login.has_failed |= api.is_public
        return oversized_response(request)

    async def _api_versions(self, _: Call) -> Fields:
        return {"api_keys": self._versions(), **_FEATURES}

    def _versions(self) -> list[Fields]:
        return [
            {"api_key": key, "min_version": api.version_min, "max_version": api.version_max}
            for key, api in sorted(self._apis.items())
        ]
