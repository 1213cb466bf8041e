"""Error codes and the exception hierarchy rooted at ``SprawlError``.

A code never changes its meaning. Codes that Rust can also return must match
``native/formats/src/problem.rs``, which a test checks. Core modules raise these exceptions without
depending on HTTP; the edge serializes them as RFC 9457 problem details.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import ClassVar, Final, Literal

Outcome = Literal["none", "unknown"]


@dataclass(frozen=True, slots=True)
class Record:
    """The fixed properties of an error code.

    ``status`` is the HTTP status, or 0 if the error is never sent in a response. ``retryable``
    means that the same request may succeed later. ``outcome`` is ``none`` if nothing was stored, or
    ``unknown`` if the write may have succeeded.
    """

    code: str
    status: int
    retryable: bool
    title: str
    outcome: Outcome = "none"


_RECORDS: Final = (
    # Returned by both Rust and Python.
    Record("bad_request", 400, False, "Malformed HTTP request"),
    Record("bad_json", 400, False, "Malformed JSON"),
    Record("invalid_member", 400, False, "Invalid member"),
    Record("missing_member", 400, False, "Missing member"),
    Record("invalid_parameter", 400, False, "Invalid parameter"),
    Record("invalid_header", 400, False, "Invalid header"),
    Record("invalid_topic", 400, False, "Invalid topic name"),
    Record("invalid_cursor", 400, False, "Invalid cursor"),
    Record("invalid_batch", 400, False, "Invalid record batch"),
    Record("bad_checksum", 400, False, "Wrong checksum"),
    Record("too_many_partitions", 400, False, "Too many partitions"),
    Record("foreign_origin", 403, False, "Foreign origin"),
    Record("topic_not_found", 404, False, "Topic not found"),
    Record("not_found", 404, False, "Not found"),
    Record("method_not_allowed", 405, False, "Method not allowed"),
    Record("request_timeout", 408, True, "Request timeout"),
    Record("idempotency_conflict", 409, False, "Idempotency key reused"),
    Record("sequence_gap", 409, False, "Sequence gap"),
    Record("sequence_too_old", 409, False, "Sequence too old"),
    Record("producer_fenced", 409, False, "Producer fenced"),
    Record("invalid_transaction_state", 409, False, "Invalid transaction state"),
    Record("coordinator_fenced", 409, False, "Transaction coordinator fenced"),
    Record("mirror_read_only", 409, False, "Topic is a read-only mirror"),
    Record("not_mirror", 409, False, "Topic is not a mirror"),
    Record("offset_expired", 410, False, "Offset expired"),
    Record("cursor_diverged", 410, False, "Cursor diverged"),
    Record("expectation_failed", 412, False, "Precondition failed"),
    Record("too_large", 413, False, "Too large"),
    Record("unsupported_media_type", 415, False, "Unsupported media type"),
    Record("offset_out_of_range", 416, False, "Offset out of range"),
    Record("durability_unavailable", 422, False, "Durability unavailable"),
    Record("too_many_requests", 429, True, "Too many requests"),
    Record("head_too_large", 431, False, "Request head too large"),
    Record("not_available", 501, False, "Not available in this version"),
    Record("busy", 503, True, "Server is too busy"),
    Record("disk_behind", 503, True, "Disk behind"),
    Record("concurrent_transactions", 503, True, "Previous transaction is still ending"),
    Record("draining", 503, True, "Draining"),
    Record("no_leader", 503, True, "No leader"),
    Record("no_quorum", 503, True, "No quorum"),
    Record("leader_lost", 504, True, "Leader lost", "unknown"),
    Record("storage_full", 507, True, "Storage full"),
    # Returned by Python handlers only.
    Record("missing_field", 400, False, "Missing field"),
    Record("invalid_config", 400, False, "Invalid configuration"),
    Record("unauthenticated", 401, False, "Not authenticated"),
    Record("forbidden", 403, False, "Forbidden"),
    Record("message_not_found", 404, False, "Message not found"),
    Record("member_not_found", 404, False, "Member not found"),
    Record("subscription_not_found", 404, False, "Subscription not found"),
    Record("schedule_not_found", 404, False, "Schedule not found"),
    Record("job_batch_not_found", 404, False, "Job batch not found"),
    Record("user_not_found", 404, False, "User not found"),
    Record("group_not_found", 404, False, "Consumer group not found"),
    Record("offset_not_found", 404, False, "Committed offset not found"),
    Record("transaction_not_found", 404, False, "Transaction not found"),
    Record("not_acceptable", 406, False, "Not acceptable"),
    Record("topic_conflict", 409, False, "Topic configuration conflict"),
    Record("subscription_conflict", 409, False, "Subscription configuration conflict"),
    Record("job_batch_conflict", 409, False, "Job batch exists or has not ended"),
    Record("job_finished", 409, False, "Job has finished"),
    Record("step_conflict", 409, False, "Wait exists for another signal"),
    Record("user_conflict", 409, False, "User already exists or is in the auth file"),
    Record("preview_outdated", 409, False, "Change has outgrown its preview"),
    Record("ambiguous_message_id", 409, False, "Id matches several messages"),
    Record("ambiguous_subscription", 409, False, "Several subscriptions deliver the job"),
    Record("search_limit_exceeded", 409, False, "Search took too long"),
    Record("last_replica", 409, False, "Last replica"),
    Record("cannot_force", 409, False, "Removal cannot be forced"),
    Record("older_version", 409, False, "Older version"),
    Record("no_majority", 409, False, "No majority"),
    Record("stale_generation", 409, False, "Stale generation"),
    Record("group_not_empty", 409, False, "Consumer group has members"),
    Record("transaction_aborted", 409, True, "Transaction aborted"),
    Record("transaction_not_open", 409, False, "Transaction is not open"),
    Record("operation_in_progress", 409, False, "Operation already in progress"),
    Record("not_enough_points", 409, True, "Not enough points"),
    Record("message_expired", 410, False, "Message expired"),
    Record("length_required", 411, False, "Length required"),
    Record("unavailable", 503, True, "Unavailable"),
    Record("starting", 503, True, "Starting"),
    Record("consumer_stalled", 503, True, "Consumer stalled"),
    Record("internal_error", 500, True, "Internal error", "unknown"),
    Record("publish_timeout", 504, True, "Request timed out", "unknown"),
    # Raised by the client library when there is no usable response.
    Record("connection_failed", 0, True, "Connection failed"),
    Record("connection_lost", 0, True, "Connection lost", "unknown"),
    Record("tls_failed", 0, False, "TLS handshake failed"),
    Record("timeout", 0, True, "Timed out", "unknown"),
    Record("bad_answer", 0, False, "Answer not understood", "unknown"),
    Record("queue_full", 0, True, "Producer queue full"),
    Record("closed", 0, False, "Closed"),
    Record("decryption_failed", 0, False, "Decryption failed"),
    Record("result_not_stored", 0, False, "Job was acknowledged without a result"),
    Record("handler_failed", 0, False, "Request handler failed", "unknown"),
    # Startup and fatal errors, printed on the command line.
    Record("invalid_setting", 0, False, "Invalid setting"),
    Record("unknown_setting", 0, False, "Unknown setting"),
    Record("port_in_use", 0, True, "Port in use"),
    Record("directory_locked", 0, True, "Data directory locked"),
    Record("directory_unreadable", 0, False, "Data directory unreadable"),
    Record("cannot_join", 0, False, "Cannot join the cluster"),
    Record("task_failed", 0, False, "Background task failed"),
    # Internal to the disk tier.
    Record("disk_failed", 0, False, "Disk failed", "unknown"),
    Record("log_damaged", 0, False, "Log damaged"),
    # Internal to the cloud tier and the worker process.
    Record("object_not_found", 0, False, "Object not found"),
    Record("object_exists", 0, False, "Object exists"),
    Record("object_damaged", 0, True, "Object damaged"),
    Record("bucket_too_new", 0, False, "Bucket written by a later version"),
    Record("object_archived", 0, False, "Object archived"),
    Record("store_refused", 0, False, "Object store refused"),
    Record("store_unreachable", 0, True, "Object store unreachable", "unknown"),
    Record("worker_lost", 0, True, "Worker process lost", "unknown"),
    Record("model_damaged", 0, True, "Model damaged"),
    # Internal to peer connections.
    Record("link_refused", 0, True, "Link refused"),
    Record("link_broken", 0, True, "Link broken", "unknown"),
)

REGISTRY: Final[Mapping[str, Record]] = MappingProxyType({r.code: r for r in _RECORDS})
"""Maps each error code to its properties."""


class SprawlError(Exception):
    """Base class of all Sprawl exceptions.

    ``detail`` is a human-readable explanation. ``location`` is a JSON pointer to the invalid field,
    or empty. ``retry_after_s`` is the value of the ``Retry-After`` header, if any. ``members``
    holds extra problem fields, such as the current offset after a failed precondition.
    """

    default_code: ClassVar[str] = "internal_error"

    def __init__(
        self,
        detail: str,
        *,
        code: str | None = None,
        location: str = "",
        retry_after_s: int | None = None,
        members: Mapping[str, object] | None = None,
    ) -> None:
        super().__init__(detail)
        self.record: Final = REGISTRY[code or self.default_code]
        self.detail: Final = detail
        self.location: Final = location
        self.retry_after_s: Final = retry_after_s
        self.members: Final[Mapping[str, object]] = members or {}
        self.may_be_done = False
        """True if an earlier attempt got no response, so the request may have been applied."""

    @property
    def code(self) -> str:
        """The stable code, a key of ``REGISTRY``."""
        return self.record.code

    @property
    def status(self) -> int:
        """The HTTP status, or 0 if the error is never sent in a response."""
        return self.record.status

    @property
    def title(self) -> str:
        """A short summary that is the same for every error with this code."""
        return self.record.title

    @property
    def retryable(self) -> bool:
        """Whether the same request may succeed later."""
        return self.record.retryable

    @property
    def outcome(self) -> Outcome:
        """``none`` if nothing was stored, or ``unknown`` if the write may have succeeded."""
        return "unknown" if self.may_be_done else self.record.outcome

    @property
    def problem(self) -> dict[str, object]:
        """The RFC 9457 response body, with fields in serialization order."""
        members: dict[str, object] = {
            "type": f"urn:sprawl:problem:{self.code}",
            "title": self.title,
            "status": self.status,
            "detail": self.detail,
            "code": self.code,
            "retryable": self.retryable,
            "outcome": self.outcome,
        }
        if self.location:
            members["location"] = self.location
        if self.retry_after_s is not None:
            members["retry_after_s"] = self.retry_after_s
        members.update(self.members)
        return members

    def __reduce__(self) -> tuple[object, ...]:
        """Preserve all fields when the exception is pickled."""
        return (
            _rebuild,
            (
                type(self),
                self.detail,
                self.code,
                self.location,
                self.retry_after_s,
                self.members,
                self.may_be_done,
            ),
        )


class InvalidRequest(SprawlError):
    """The request is invalid and should not be retried (400, 405, 406, 411, 415, 416, 422, 431)."""

    default_code = "bad_request"


class NotAllowed(SprawlError):
    """The caller is not authenticated or not authorized (401, 403)."""

    default_code = "forbidden"


class NotFound(SprawlError):
    """The resource does not exist (404)."""

    default_code = "not_found"


class Conflict(SprawlError):
    """The request conflicts with the current state (409)."""

    default_code = "topic_conflict"


class Expired(SprawlError):
    """The data has expired or was deleted by retention (410)."""

    default_code = "offset_expired"


class PreconditionFailed(SprawlError):
    """An ``If-Match`` or ``If-None-Match`` precondition failed (412)."""

    default_code = "expectation_failed"


class TooLarge(SprawlError):
    """A size limit was exceeded (413)."""

    default_code = "too_large"


class RateLimited(SprawlError):
    """A rate limit, quota or table limit was reached (429)."""

    default_code = "too_many_requests"


class NotAvailable(SprawlError):
    """The feature is not implemented in this version (501)."""

    default_code = "not_available"


class Unavailable(SprawlError):
    """The node is temporarily unavailable; nothing was stored (503)."""

    default_code = "unavailable"


class StorageFull(SprawlError):
    """A storage tier is full and no data can be evicted (507)."""

    default_code = "storage_full"


class DiskFull(StorageFull):
    """The file system or LMDB map is full. The write was not stored; reads still work."""


class DiskFailed(SprawlError):
    """A read, write or fsync failed. The node stops because the state on disk is unknown."""

    default_code = "disk_failed"


class LogDamaged(SprawlError):
    """Log data is missing or corrupt; ``members`` holds the affected positions."""

    default_code = "log_damaged"


class ObjectNotFound(SprawlError):
    """The key does not exist in the object store."""

    default_code = "object_not_found"


class ObjectExists(SprawlError):
    """A create-only write failed because the key already exists."""

    default_code = "object_exists"


class ObjectDamaged(SprawlError):
    """An object is corrupt, either in the object store or as received."""

    default_code = "object_damaged"


class BucketTooNew(SprawlError):
    """A later version has written the bucket, and this one cannot read all of it."""

    default_code = "bucket_too_new"


class StoreRefused(SprawlError):
    """The object store rejected the request; check credentials, permissions, clock and names."""

    default_code = "store_refused"


class ObjectArchived(StoreRefused):
    """An object is in an archive storage class, and cannot be read until it is restored."""

    default_code = "object_archived"


class StoreUnreachable(SprawlError):
    """The object store sent no valid response in time; a write may have succeeded."""

    default_code = "store_unreachable"


class WorkerLost(SprawlError):
    """The worker process exited before responding; the request may have been executed."""

    default_code = "worker_lost"


class ModelDamaged(SprawlError):
    """A model file is invalid or incompatible with the current samples and needs retraining."""

    default_code = "model_damaged"


class LinkRefused(SprawlError):
    """A peer connection was rejected; ``members["reason"]`` holds the reason code."""

    default_code = "link_refused"


class LinkBroken(SprawlError):
    """A peer violated the protocol, and the connection was closed."""

    default_code = "link_broken"


class InternalError(SprawlError):
    """An unexpected error that indicates a bug in Sprawl (500)."""

    default_code = "internal_error"


class ConnectionFailed(SprawlError):
    """The client could not connect to a node, or lost the connection."""

    default_code = "connection_failed"


class Timeout(SprawlError):
    """The request timed out. A write may have succeeded, unless the status is 408."""

    default_code = "timeout"


class BadAnswer(SprawlError):
    """The response is malformed or violates the protocol."""

    default_code = "bad_answer"


class QueueFull(SprawlError):
    """A client-side queue is full; nothing was sent."""

    default_code = "queue_full"


class Closed(SprawlError):
    """The object was closed before the call."""

    default_code = "closed"


class DecryptionFailed(SprawlError):
    """No private key matches a message, or the message is altered or not encrypted."""

    default_code = "decryption_failed"


class HandlerFailed(SprawlError):
    """The handler of a request failed. ``members`` has its ``error_type`` and ``error_message``."""

    default_code = "handler_failed"


class SettingsError(SprawlError):
    """A flag, environment variable or config file field is invalid (exit status 2)."""

    default_code = "invalid_setting"


class StartError(SprawlError):
    """The node failed to start (exit status 1)."""

    default_code = "port_in_use"


class TaskFailed(SprawlError):
    """A background task failed, which stops the node."""

    default_code = "task_failed"


_BY_STATUS: Final[Mapping[int, type[SprawlError]]] = {
    400: InvalidRequest,
    401: NotAllowed,
    403: NotAllowed,
    404: NotFound,
    405: InvalidRequest,
    406: InvalidRequest,
    408: Timeout,
    409: Conflict,
    410: Expired,
    411: InvalidRequest,
    412: PreconditionFailed,
    413: TooLarge,
    415: InvalidRequest,
    416: InvalidRequest,
    422: InvalidRequest,
    429: RateLimited,
    431: InvalidRequest,
    500: InternalError,
    501: NotAvailable,
    503: Unavailable,
    504: Timeout,
    507: StorageFull,
}

_BY_CODE: Final[Mapping[str, type[SprawlError]]] = {
    "connection_failed": ConnectionFailed,
    "connection_lost": ConnectionFailed,
    "tls_failed": ConnectionFailed,
    "timeout": Timeout,
    "bad_answer": BadAnswer,
    "queue_full": QueueFull,
    "closed": Closed,
    "decryption_failed": DecryptionFailed,
    "handler_failed": HandlerFailed,
    "result_not_stored": Conflict,
    "invalid_setting": SettingsError,
    "unknown_setting": SettingsError,
    "port_in_use": StartError,
    "directory_locked": StartError,
    "directory_unreadable": StartError,
    "cannot_join": StartError,
    "task_failed": TaskFailed,
    "disk_failed": DiskFailed,
    "log_damaged": LogDamaged,
    "object_not_found": ObjectNotFound,
    "object_exists": ObjectExists,
    "object_damaged": ObjectDamaged,
    "bucket_too_new": BucketTooNew,
    "store_refused": StoreRefused,
    "object_archived": ObjectArchived,
    "store_unreachable": StoreUnreachable,
    "worker_lost": WorkerLost,
    "model_damaged": ModelDamaged,
    "link_refused": LinkRefused,
    "link_broken": LinkBroken,
}


def invalid_parameter(detail: str) -> InvalidRequest:
    """Build the error for an invalid argument."""
    return InvalidRequest(detail, code="invalid_parameter")


def class_of(code: str) -> type[SprawlError]:
    """Return the exception class for ``code``. Raises KeyError for an unknown code."""
    record = REGISTRY[code]
    return _BY_CODE.get(code) or _BY_STATUS[record.status]


def error_for(
    code: str,
    detail: str,
    location: str = "",
    *,
    retry_after_s: int | None = None,
    members: Mapping[str, object] | None = None,
) -> SprawlError:
    """Create the exception for ``code``. Raises KeyError for an unknown code.

    ``location`` is a JSON pointer to the invalid request field, and ``members`` holds extra fields
    for the error response.
    """
    kind = class_of(code)
    return kind(detail, code=code, location=location, retry_after_s=retry_after_s, members=members)


def _rebuild(
    kind: type[SprawlError],
    detail: str,
    code: str,
    location: str,
    retry_after_s: int | None,
    members: Mapping[str, object],
    may_be_done: bool = False,
) -> SprawlError:
    error = kind(
        detail, code=code, location=location, retry_after_s=retry_after_s, members=dict(members)
    )
    error.may_be_done = may_be_done
    return error
