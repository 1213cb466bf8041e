"""Look up a message's delivery state on the leader of its partition."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from msgspec.structs import replace

from sprawl._native import Engine, slot_of, topic_id_text
from sprawl.broker.dead_letters.headers import origin_of
from sprawl.broker.disk_waits import DiskWaits
from sprawl.broker.messages.lookup import FoundMessage, NoRecordError, find_message
from sprawl.client._header_names import header_values
from sprawl.common.native_types import RecordState
from sprawl.delivery.rpc.messages import DeliveredJob, Inspect, MessageState
from sprawl.delivery.state.redrive_topics import is_redrive_topic
from sprawl.delivery.subscriptions.live import LiveSubscription
from sprawl.delivery.subscriptions.remote_shards import remote_shards_of
from sprawl.errors import Expired, NotFound

# Each pause is longer than the last by this time. They add up to half a second.
_HISTORY_POLL_S: Final = 0.001
_HISTORY_POLLS_MAX: Final = 32
_WAITING_STATES: Final = frozenset({"unread", "turn", "ready"})
_KEY_STATES: Final = frozenset({"key_paused", "key_limit", "key_rate"})
NO_RECORD: Final = MessageState("missing", detail="the offset has no record")
"""The state of an offset for which a retry would find no message either."""


def is_removed(state: MessageState) -> bool:
    """Return True if the state is that of an offset whose message is gone."""
    return state.name == "expired" or state == NO_RECORD


async def at_partition_leader(
    engine: Engine,
    live: LiveSubscription,
    request: Inspect,
    run_locally: Callable[[], Awaitable[MessageState]],
) -> MessageState:
    """Run a request of the owned subscription ``live`` where the message's progress is kept."""
    ((_, topic, _),) = engine.topics.for_segment([request.topic_id])
    if topic is None or not live.native.reads(topic, request.partition):
        return MessageState("missing")
    if (shards := remote_shards_of(live)) is not None:
        return await shards.inspect(slot_of(topic, request.partition), request)
    return await run_locally()


async def inspect_message(
    engine: Engine, disk: DiskWaits, live: LiveSubscription, request: Inspect
) -> MessageState:
    """Return the state of a message in a partition that ``live`` serves on this node."""
    found = await find_requested(engine, disk, request, includes_uncommitted=True)
    if isinstance(found, MessageState):
        running = running_state(engine, live, request, found)
        await _await_history(live, request)
        if running is not None:
            return running
        cause = request.awaits_history and is_removed(found) and _unrecorded_cause(live, request)
        return MessageState("expired", cause=cause) if cause else found
    state = await state_of(engine, disk, live, request, found)
    is_settled = state.name in {"settled", "cancelled"}
    if request.awaits_history and not is_settled and state.name != "delayed":
        # A wait for a job starts with this lookup, at whichever node it waits.
        live.queue.note_awaited()
    is_attempted = state.attempts or is_settled
    if is_attempted and await _await_history(live, request):
        state = replace(state, has_stored_history=True)
    hidden_by = found.stored.get("hidden_by")
    if hidden_by == "aborted_transaction" and state.name != "missing":
        return MessageState(hidden_by)
    if hidden_by is not None and state.name in {"unread", "full", "retry_limit"}:
        return MessageState(hidden_by)
    return state


def running_state(
    engine: Engine, live: LiveSubscription, request: Inspect, found: MessageState
) -> MessageState | None:
    """Return the state of a message that was ``found`` to be removed, if a consumer still has it.

    A purge erases the job at once, although its lease may remain.
    """
    position = request.topic_id, request.partition, request.offset
    if not is_removed(found) or request.offset < (engine.purged_below(position[:2]) or 0):
        return None
    live.expire_leases()
    result = live.native.message_state(position, None, None, live.now_ns())
    if result is None or (native := result[0]).name not in {"leased", "stopping"}:
        return None
    fields = live.native.delivered_job(position)
    return MessageState(
        native.name,
        attempts=native.attempts,
        until_ns=native.until_ns,
        detail=native.last_error,
        progress=live.job_progress(position),
        leased_ns=native.leased_ns,
        job=fields and DeliveredJob(*fields),
    )


def _unrecorded_cause(live: LiveSubscription, request: Inspect) -> str:
    """Return why a removed message was settled, if that has left no record in the history."""
    position = request.topic_id, request.partition, request.offset
    found = live.native.message_state(position, None, None, live.now_ns())
    return found[0].cause if found and found[0].cause in {"skipped", "dropped", "replaced"} else ""


async def _await_history(live: LiveSubscription, request: Inspect) -> bool:
    """If the request asks for it, wait briefly for a message's records. Return True once they are stored."""
    position = request.topic_id, request.partition, request.offset
    for number in range(_HISTORY_POLLS_MAX * request.awaits_history):
        if live.is_closed or not live.native.awaits_history(position):
            return not live.is_closed
        # Without replicas, the next write of the progress appends the history.
        await asyncio.shield(live.write_soon(with_leases=True))
        await asyncio.sleep(_HISTORY_POLL_S * (number + 1))
    return False


async def find_requested(
    engine: Engine, disk: DiskWaits, request: Inspect, *, includes_uncommitted: bool = False
) -> FoundMessage | MessageState:
    """Return the requested message, or else the state ``expired`` or ``missing``."""
    message_id = f"{topic_id_text(request.topic_id)}-{request.partition}-{request.offset}"
    try:
        return await find_message(
            engine, disk, message_id, includes_uncommitted=includes_uncommitted
        )
    except NoRecordError:
        return NO_RECORD
    except (Expired, NotFound) as error:
        return MessageState("expired" if isinstance(error, Expired) else "missing")


async def state_of(
    engine: Engine, disk: DiskWaits, live: LiveSubscription, request: Inspect, found: FoundMessage
) -> MessageState:
    """Like ``inspect_message``, for a message that was already read."""
    place = request.topic_id, request.partition
    prefix = f"{topic_id_text(request.topic_id)}-{request.partition}"
    key = ordering_key(found)
    live.expire_leases()

    def look_up(offset: int, due_ns: int | None = None) -> tuple[RecordState, list[int]] | None:
        return live.native.message_state((*place, offset), key, due_ns, live.now_ns())

    if (result := look_up(request.offset, found.stored["due_ns"])) is None:
        return MessageState("missing")
    native, unreplayed = result
    if key is None and (limited := found.stored["key"]) is not None:
        # The key of a delayed message does not order it, but its pause and limits apply.
        native = with_key_limits(
            live, native, limited.encode() if isinstance(limited, str) else limited
        )
    name, until_ns, blocker = native.name, native.until_ns, native.blocker
    if (header := _missing_header(live, found)) is not None:
        return MessageState("filtered", detail=header)
    for offset in unreplayed:
        if await _has_key(engine, disk, f"{prefix}-{offset}", key):
            earlier = look_up(offset)
            if earlier is not None and earlier[0].name != "settled":
                name, blocker = "held", offset
                break
            name = "unread"
    return MessageState(
        name,
        attempts=native.attempts,
        until_ns=until_ns,
        blocker=None if blocker is None else f"{prefix}-{blocker}",
        detail=native.last_error,
        origin=origin_of(found)[0],
        append_ns=found.stored["append_ns"],
        has_dead_letters=live.native.dead_count > 0,
        cause=native.cause,
        progress=live.job_progress(native.position),
        leased_ns=native.leased_ns,
    )


def with_key_limits(live: LiveSubscription, state: RecordState, key: bytes | None) -> RecordState:
    """Return the state of a record, which names the pause or the limit of its key if it waits for that."""
    if key is None or state.name not in _WAITING_STATES:
        return state
    found = live.native.message_state(state.position, key, None, live.now_ns())
    return found[0] if found and found[0].name in _KEY_STATES else state


def _missing_header(live: LiveSubscription, found: FoundMessage) -> str | None:
    """Return the first header of the subscription's filter that the message lacks."""
    wanted = () if is_redrive_topic(found.stored["topic"]) else live.config.headers
    for name, value in wanted:
        if value not in header_values(found.stored["headers"], name):
            return f"{name}={value}"
    return None


async def _has_key(engine: Engine, disk: DiskWaits, message_id: str, key: bytes | None) -> bool:
    # The caller may check thousands of messages, so let other tasks run.
    await asyncio.sleep(0)
    try:
        return ordering_key(await find_message(engine, disk, message_id)) == key
    except Expired, NotFound:
        return False


def ordering_key(found: FoundMessage) -> bytes | None:
    """Return the key that orders a message. A delayed message has none."""
    key = found.stored["key"] if found.stored["due_ns"] is None else None
    return key.encode() if isinstance(key, str) else key
