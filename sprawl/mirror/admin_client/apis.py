"""The requests that a mirror sends, and their error codes."""

from typing import Any, Final, NamedTuple

from sprawl.errors import NotAllowed, NotAvailable, SprawlError, Unavailable
from sprawl.kafka.errors import ErrorCode


class Api(NamedTuple):
    """An API, and the versions whose fields the callers handle."""

    name: str
    key: int
    version_min: int
    version_max: int


LIST_OFFSETS: Final = Api("ListOffsets", 2, 2, 6)
METADATA: Final = Api("Metadata", 3, 4, 12)
OFFSET_COMMIT: Final = Api("OffsetCommit", 8, 2, 8)
OFFSET_FETCH: Final = Api("OffsetFetch", 9, 2, 7)
BATCHED_OFFSET_FETCH: Final = Api("OffsetFetch", 9, 8, 8)
FIND_COORDINATOR: Final = Api("FindCoordinator", 10, 0, 3)
DESCRIBE_GROUPS: Final = Api("DescribeGroups", 15, 0, 5)
LIST_GROUPS: Final = Api("ListGroups", 16, 0, 5)
SASL_HANDSHAKE: Final = Api("SaslHandshake", 17, 1, 1)
API_VERSIONS: Final = Api("ApiVersions", 18, 0, 0)
DESCRIBE_ACLS: Final = Api("DescribeAcls", 29, 1, 3)
CREATE_ACLS: Final = Api("CreateAcls", 30, 1, 3)
DELETE_ACLS: Final = Api("DeleteAcls", 31, 1, 3)
DESCRIBE_CONFIGS: Final = Api("DescribeConfigs", 32, 1, 4)
SASL_AUTHENTICATE: Final = Api("SaslAuthenticate", 36, 0, 2)
DESCRIBE_CLIENT_QUOTAS: Final = Api("DescribeClientQuotas", 48, 0, 1)
DESCRIBE_SCRAM_CREDENTIALS: Final = Api("DescribeUserScramCredentials", 50, 0, 0)
DESCRIBE_CLUSTER: Final = Api("DescribeCluster", 60, 0, 0)
LIST_TRANSACTIONS: Final = Api("ListTransactions", 66, 0, 0)
CONSUMER_GROUP_DESCRIBE: Final = Api("ConsumerGroupDescribe", 69, 0, 1)
LIST_CONFIG_RESOURCES: Final = Api("ListConfigResources", 74, 1, 1)
SHARE_GROUP_DESCRIBE: Final = Api("ShareGroupDescribe", 77, 1, 1)
STREAMS_GROUP_DESCRIBE: Final = Api("StreamsGroupDescribe", 89, 0, 0)
DESCRIBE_SHARE_GROUP_OFFSETS: Final = Api("DescribeShareGroupOffsets", 90, 0, 0)

_NAMES: Final = {int(one): one.name.upper() for one in ErrorCode}
_MISSING_FEATURES: Final = (ErrorCode.security_disabled, ErrorCode.unsupported_version)


def error_of(result: Any) -> SprawlError | None:
    """Return the error of a response, or of one of its items.

    It is NotAllowed for a missing right, NotAvailable for a missing feature, or Unavailable.
    """
    if not (code := getattr(result, "error_code", 0)):
        return None
    name, message = _NAMES.get(code, f"error {code}"), getattr(result, "error_message", None)
    detail = f"{name} ({message[:300]})" if message else name
    if name.endswith(("_AUTHORIZATION_FAILED", "_AUTHENTICATION_FAILED")):
        return NotAllowed(detail)
    return NotAvailable(detail) if code in _MISSING_FEATURES else Unavailable(detail)


def checked(result: Any) -> Any:
    """Return a response or an item, or raise its error."""
    if error := error_of(result):
        raise error
    return result


def in_context(error: SprawlError, context: str) -> SprawlError:
    """Return the same kind of error, with the action that failed."""
    return type(error)(f"{context}: {error.detail}")
