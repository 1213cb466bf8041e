"""The base class of operations, and the types that all subjects share."""

from typing import Annotated, Any, ClassVar, Generic, TypeVar, get_args

from msgspec import Meta, Struct

from sprawl.features import Feature
from sprawl.security.principal import Principal

Result = TypeVar("Result")
PartitionNumber = Annotated[int, Meta(ge=0)]


class Caller(Struct, array_like=True, frozen=True):
    """The client for which an operation runs. ``principal`` is None if authentication is off."""

    principal: Principal | None
    address: str


class Operation(Struct, Generic[Result], array_like=True, frozen=True):
    """A request that runs on the leader of one slot and returns a ``Result``."""

    is_write: ClassVar[bool] = False
    """A write needs a quorum, and is not retried once it may have reached the leader."""
    is_delivery: ClassVar[bool] = False
    """Whether the slot is that of a subscription, a consumer group or a schedule."""
    is_node_local: ClassVar[bool] = False
    """Whether it runs on the node that receives it; see ``OperationRouter.run_on``."""
    allows_stale_errors: ClassVar[bool] = False
    """Whether a missing or conflicting object is reported without a Raft barrier."""
    feature: ClassVar[Feature] = Feature.BASE
    """The feature that every member must support before the operation is sent to a peer."""

    @classmethod
    def result_type(cls) -> Any:
        """Return the type argument that the subclass gave for ``Result``."""
        return get_args(vars(cls)["__orig_bases__"][0])[0]
