"""The base class of operations, and the types that all subjects share."""

from typing import Annotated, Any, get_args

from msgspec import Meta, Struct

from sprawl.security.principal import Principal

PartitionNumber = Annotated[int, Meta(ge=0)]


class Caller(Struct, array_like=True, frozen=True):
    """The client for which an operation runs. ``principal`` is None if authentication is off."""

    principal: Principal | None
    address: str


class Operation[Result](Struct, array_like=True, frozen=True):
    """A request that returns a ``Result``. Its row in the operation table says how it is run."""

    @classmethod
    def result_type(cls) -> Any:
        """Return the type argument that the subclass gave for ``Result``."""
        return get_args(vars(cls)["__orig_bases__"][0])[0]
