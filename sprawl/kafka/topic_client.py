"""Run topic operations for a Kafka client through the HTTP API."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final, Literal

import msgspec

from sprawl.broker.cluster_api import ClusterApi, TopicOffsets
from sprawl.broker.engine import TopicInfo
from sprawl.broker.topics.names import check_topic_name
from sprawl.edge.request.json_body import decode_fields
from sprawl.edge.schemas.requests import TopicConfig
from sprawl.errors import NotFound, PreconditionFailed, SprawlError
from sprawl.kafka.api import Call, Fields
from sprawl.kafka.errors import ErrorCode
from sprawl.kafka.rejection import Rejected, outcome
from sprawl.security import rights
from sprawl.security.principal import Principal

_POLL_S: Final = 0.01
_POLLS_MAX: Final = 100

_CODES: Final = {
    "forbidden": ErrorCode.topic_authorization_failed,
    "topic_not_found": ErrorCode.unknown_topic_or_partition,
    "invalid_topic": ErrorCode.invalid_topic_exception,
    "expectation_failed": ErrorCode.topic_already_exists,
    "topic_conflict": ErrorCode.invalid_partitions,
    "offset_out_of_range": ErrorCode.offset_out_of_range,
    "invalid_member": ErrorCode.invalid_config,
    "durability_unavailable": ErrorCode.invalid_config,
    "too_many_requests": ErrorCode.policy_violation,
    "storage_full": ErrorCode.kafka_storage_error,
}


async def topic_outcome(operation: Awaitable[Fields | None]) -> Fields:
    """Return an operation's fields with its error code and message."""
    return await outcome(operation, _code_of)


def _code_of(error: SprawlError) -> ErrorCode:
    other = ErrorCode.request_timed_out if error.retryable else ErrorCode.invalid_request
    return _CODES.get(error.code, other)


class TopicClient:
    """The operations on one topic. Raises InvalidRequest if the name is invalid.

    With ``is_authorized``, they skip the access rules but are still audited as the caller's.
    """

    def __init__(self, call: Call, name: str, *, is_authorized: bool = False) -> None:
        assert call.node.connect_as is not None, "the HTTP port always has a loopback connector"
        guard = None
        if (principal := call.principal) is not None:
            guard = _Caller(call, replace(principal, admin=True) if is_authorized else principal)
        self._api: Final = ClusterApi(partial(call.node.connect_as, (call.client_host, 0), guard))
        self._call: Final = call
        self._name: Final = check_topic_name(name)
        self._path: Final = f"/v1/topics/{name}"

    def require_admin(self) -> None:
        """Apply the access rule of a change early, so that it also covers a dry run."""
        if not rights.is_admin(self._call.principal):
            action = f"change topic {self._name!r} without the admin right"
            error = rights.forbidden(self._call.principal, action)
            self._call.deny(error.detail)
            raise error

    async def config(self) -> Fields:
        """Return the topic's settings. Raises NotFound."""
        return dict((await self._api.get(self._path))["config"])

    async def topic_id(self) -> str:
        """Return the id of the topic that has the name at present. Raises NotFound."""
        return str((await self._api.get(self._path))["topic_id"])

    async def require_absent(self) -> None:
        """Raise Rejected if the topic exists."""
        try:
            await self.config()
        except NotFound:
            return
        raise Rejected(ErrorCode.topic_already_exists, f"topic {self._name!r} already exists")

    async def put(self, mode: Literal["create", "update"], config: Fields) -> str | None:
        """Store settings and return the topic's id, or only validate them if the request asks to."""
        decode_fields(msgspec.json.encode(config), TopicConfig)
        if self._call.request.validate_only:
            return None
        stored = await self._api.put(f"{self._path}?mode={mode}", config)
        count = stored["config"]["partitions"]
        await self._await_local(
            lambda local: local is not None and len(local["partitions"]) >= count
        )
        return str(stored["topic_id"])

    async def auto_create(self) -> None:
        """Create the topic with default settings, unless another client has just done so."""
        partitions = self._call.node.view.settings.kafka_num_partitions
        config = {"partitions": partitions, "partitioner": "murmur2"}
        with suppress(PreconditionFailed):
            await self._api.put(f"{self._path}?mode=create", config)

    async def delete(self) -> None:
        """Delete the topic. Raises NotFound."""
        await self._api.delete(self._path)
        await self._await_local(lambda local: local is None)

    async def offsets(self) -> TopicOffsets:
        """Return the start and end offsets that the partition leaders report."""
        return await self._api.offsets(self._name)

    async def purge(self, topic_id: str, below: Sequence[int]) -> None:
        """Remove the messages below one offset per partition."""
        await self._api.post(f"{self._path}:purge", {"topic_id": topic_id, "below": below})

    async def _await_local(self, is_current: Callable[[TopicInfo | None], bool]) -> None:
        """Wait briefly for a change to reach this node, which the client may ask for metadata."""
        engine = self._call.node.engine
        for _ in range(_POLLS_MAX):
            if is_current(engine.topic_get(self._name)):
                return
            await asyncio.sleep(_POLL_S)


class _Caller:
    """Presents a Kafka connection's principal as a ``sprawl.edge.transport.interfaces.Guard``."""

    def __init__(self, call: Call, principal: Principal) -> None:
        self._call = call
        self.principal = principal
        self.error: SprawlError | None = None
        self.identity = msgspec.json.encode(principal).decode()

    def record_denial(self, method: str, path: str, error: SprawlError) -> None:
        self._call.deny(f"{method} {path}: {error.detail}")
