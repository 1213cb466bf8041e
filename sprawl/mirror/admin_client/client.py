"""Send requests to the brokers of one cluster. It caches no leader and no coordinator."""

import asyncio
import random
import ssl
import time
from collections import defaultdict
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, Final

from sprawl.errors import InvalidRequest, NotAllowed, NotAvailable, SprawlError, Unavailable
from sprawl.mirror.admin_client import apis
from sprawl.mirror.admin_client.apis import Api
from sprawl.mirror.admin_client.connection import (
    Address,
    Connection,
    ConnectionOptions,
    describe_failure,
)

_TIMEOUT_S: Final = 15
# After this time without a response, the next broker is asked too.
_HEDGE_S: Final = 2
# One broker gives a consistent view. It is changed regularly, in case it is cut off from the others.
_PREFERENCE_S: Final = 30
# A broker that is no longer listed is still asked for the list of brokers for this long.
_FORMER_BROKER_S: Final = 300
_IDLE_CONNECTIONS_MAX: Final = 16
_DEFAULT_PORT: Final = 9092


class AdminClient:
    """A pool of connections. Methods raise SprawlError, and do not check error codes."""

    def __init__(self, config: Mapping[str, str]) -> None:
        self.brokers: dict[int, Address] = {}
        """The brokers of the latest Metadata response."""
        self._options = ConnectionOptions(config)
        self._bootstrap = [
            _parse_address(one) for one in config["bootstrap.servers"].split(",") if one
        ]
        self._idle: dict[Address, list[Connection]] = defaultdict(list)
        self._listed_at_s: dict[Address, float] = {}
        self._preferred: Address | None = None
        self._preferred_since_s = 0.0

    def close(self) -> None:
        """Close the idle connections."""
        for address in list(self._idle):
            self._close_idle(address)

    async def fetch_metadata(self, names: Collection[str] | None) -> Any:
        """Describe the brokers and some topics, or all for None. No topic is created."""
        topics = None if names is None else [{"name": name} for name in names]
        fields = {"topics": topics, "allow_auto_topic_creation": False}
        metadata = await self.ask_any(apis.METADATA, fields)
        if not metadata.brokers:
            self.change_broker()
            raise Unavailable("it lists no brokers")
        self.brokers = _brokers_of(metadata)
        self._listed_at_s |= dict.fromkeys(self.brokers.values(), time.monotonic())
        return metadata

    async def ask_all(self, api: Api, fields: Mapping[str, Any]) -> list[Any]:
        """Return the response of every broker. Each answers from its own copy of the metadata."""
        brokers = await self._find_all_brokers()
        results = await asyncio.gather(*(self._try_ask(one, api, fields) for one in brokers))
        if errors := [one for one in results if isinstance(one, SprawlError)]:
            self.change_broker()
            raise min(errors, key=lambda error: error.retryable)
        return results

    def change_broker(self) -> None:
        """Let any broker answer the next request, because the last one may be stale."""
        self._preferred = None

    async def ask_any(self, api: Api, fields: Mapping[str, Any], *, is_write: bool = False) -> Any:
        """Return the first response of any broker. A write goes to one broker at a time."""
        waiting = self._order_candidates()
        attempts: dict[asyncio.Task[Any], Address] = {}
        errors: list[SprawlError] = []
        try:
            while waiting or attempts:
                if waiting:
                    address = waiting.pop(0)
                    attempts[asyncio.create_task(self._try_ask(address, api, fields))] = address
                timeout_s = _HEDGE_S if waiting and not is_write else None
                done, _ = await asyncio.wait(
                    attempts, timeout=timeout_s, return_when="FIRST_COMPLETED"
                )
                for task in done:
                    address = attempts.pop(task)
                    if not isinstance(result := task.result(), SprawlError):
                        if address != self._preferred:
                            self._preferred, self._preferred_since_s = address, time.monotonic()
                        return result
                    errors.append(result)
        finally:
            for task in attempts:
                task.cancel()
        # A rejection explains more than another broker's connection failure.
        raise min(errors, key=lambda error: error.retryable)

    async def ask(self, address: Address, api: Api, fields: Mapping[str, Any]) -> Any:
        """Return the response of one broker."""
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                if self._idle[address]:
                    try:
                        return await self._send(self._idle[address].pop(), address, api, fields)
                    except ConnectionError, ssl.SSLError:
                        # The broker has restarted, or has closed idle or expired sessions.
                        self._close_idle(address)
                connection = await Connection.open(address, self._options)
                return await self._send(connection, address, api, fields)
        except OSError as error:
            self._close_idle(address)
            kind = NotAllowed if isinstance(error, ssl.SSLCertVerificationError) else Unavailable
            raise kind(f"broker {address}: {describe_failure(error)}") from None
        except SprawlError as error:
            raise apis.in_context(error, f"broker {address}") from None

    async def _find_all_brokers(self) -> set[Address]:
        """A stale broker may list only itself, so also ask the known addresses that it omits."""
        cluster_id = (await self.fetch_metadata(())).cluster_id
        brokers, since_s = set(self.brokers.values()), time.monotonic() - _FORMER_BROKER_S
        self._listed_at_s = {one: at_s for one, at_s in self._listed_at_s.items() if at_s > since_s}

        async def add_listed_by(address: Address) -> None:
            with suppress(SprawlError, TimeoutError):
                async with asyncio.timeout(_HEDGE_S):
                    metadata = await self.ask(address, apis.METADATA, {"topics": []})
                if metadata.cluster_id == cluster_id:
                    brokers.update(_brokers_of(metadata).values())

        await asyncio.gather(*map(add_listed_by, {*self._bootstrap, *self._listed_at_s} - brokers))
        return brokers

    async def _try_ask(self, address: Address, api: Api, fields: Mapping[str, Any]) -> Any:
        try:
            return await self.ask(address, api, fields)
        except SprawlError as error:
            return error

    async def _send(
        self, connection: Connection, address: Address, api: Api, fields: Mapping[str, Any]
    ) -> Any:
        is_reusable = False
        try:
            response = await connection.request(api, fields)
            is_reusable = True
        except NotAvailable:
            is_reusable = True
            raise
        finally:
            if is_reusable and len(self._idle[address]) < _IDLE_CONNECTIONS_MAX:
                self._idle[address].append(connection)
            else:
                connection.close()
        return response

    def _order_candidates(self) -> list[Address]:
        known = list(self.brokers.values())
        random.shuffle(known)
        if time.monotonic() > self._preferred_since_s + _PREFERENCE_S:
            self._preferred = None
        preferred = [self._preferred] if self._preferred else []
        return list(dict.fromkeys((*preferred, *known, *self._bootstrap)))

    def _close_idle(self, address: Address) -> None:
        for connection in self._idle.pop(address, ()):
            connection.close()


def _brokers_of(metadata: Any) -> dict[int, Address]:
    return {one.node_id: Address(one.host, one.port) for one in metadata.brokers}


def _parse_address(text: str) -> Address:
    host, separator, port = text.rpartition(":")
    if not separator or text.endswith("]"):
        host, port = text, str(_DEFAULT_PORT)
    if not (host and port.isdecimal() and 0 < int(port) < 1 << 16):
        raise InvalidRequest(f"bootstrap.servers has {text!r}, which is not HOST:PORT")
    return Address(host.strip("[]"), int(port))
