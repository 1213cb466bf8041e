"""The base class of requests between nodes, and their encodings. See docs/design/protocols.md."""

from dataclasses import dataclass
from functools import cache
from types import ModuleType, NoneType
from typing import Any, ClassVar, Final, cast, get_args, override

import msgspec
from msgspec import Struct, msgpack
from msgspec.structs import astuple

from sprawl.errors import LinkBroken
from sprawl.rpc.channels import Channel
from sprawl.util.decoding import prepared

DECODE_ERRORS: Final = (msgspec.MsgspecError, UnicodeDecodeError, RecursionError)


class PeerRequest[Result](Struct, array_like=True, frozen=True):
    """A request that returns a ``Result``. Its tag and its field order are wire format."""

    wire: ClassVar[Wire]

    @classmethod
    @cache
    def result_type(cls) -> Any:
        """Return the type argument that the subclass gave for ``Result``."""
        return get_args(vars(cls)["__orig_bases__"][0])[0]

    @classmethod
    def decode_result(cls, body: bytes) -> Result:
        """Decode a peer's response. Raises LinkBroken if it is malformed."""
        result: Result = cls.wire.decode_result(cls.result_type(), body)
        return result


def decode_message[T](body: bytes, kind: type[T], codec: ModuleType = msgpack) -> T:
    """Decode a peer's message. Raises LinkBroken if it is malformed."""
    try:
        message: T = _decoder(cast("Any", kind), codec).decode(body)
    except DECODE_ERRORS as error:
        name = getattr(kind, "__name__", "message")
        raise LinkBroken(f"invalid {name} from a peer: {error}") from error
    return message


@cache
def _decoder(kind: Any, codec: ModuleType) -> Any:
    return codec.Decoder(prepared(kind))


@dataclass
class Wire:
    """A request's channel, timeout and encoding: ``prefix``, then a tagged MessagePack array.

    A prefix has only lowercase letters, spaces and colons. A result is MessagePack, unless its type
    is ``bytes``.
    """

    channel: Channel
    timeout_s: float
    prefix: bytes = b""

    def tag_of(self, kind: type[PeerRequest[Any]]) -> object:
        """Return the first element of the array that follows the prefix, if that is a tag."""
        return kind.__struct_config__.tag

    def encode(self, request: PeerRequest[Any]) -> bytes:
        """Encode the part of a request that follows the prefix."""
        return msgpack.encode(request)

    def decode[Request: PeerRequest[Any]](self, kind: type[Request], body: bytes) -> Request:
        """Decode the part of a request that follows the prefix. Raises LinkBroken."""
        return decode_message(body, kind)

    def encode_result(self, kind: Any, result: Any) -> bytes:
        """Encode a result of the type ``kind``."""
        return result if kind is bytes else msgpack.encode(result)

    def decode_result(self, kind: Any, body: bytes) -> Any:
        """Decode a result of the type ``kind``. Raises LinkBroken."""
        if kind is NoneType:
            return None
        return body if kind is bytes else decode_message(body, kind)


@dataclass
class TextWire(Wire):
    """The prefix names the request. Its only field follows, if it has one. None is sent as empty."""

    codec: ModuleType = msgpack

    @override
    def encode(self, request: PeerRequest[Any]) -> bytes:
        return b"".join(map(self.codec.encode, astuple(request)))

    @override
    def decode[Request: PeerRequest[Any]](self, kind: type[Request], body: bytes) -> Request:
        if body and not kind.__struct_fields__:
            raise LinkBroken(f"unknown request {(self.prefix + body)[:16]!r}")
        types = (kind.__annotations__[name] for name in kind.__struct_fields__)
        return kind(*(decode_message(body, one, self.codec) for one in types))

    @override
    def encode_result(self, kind: Any, result: Any) -> bytes:
        return b"" if kind is NoneType else super().encode_result(kind, result)


@dataclass(kw_only=True)
class NestedWire(Wire):
    """The request is ``[tag, body]``. That body and the result are encoded again, as binary."""

    tag: int

    @override
    def tag_of(self, kind: type[PeerRequest[Any]]) -> object:
        return self.tag

    @override
    def encode(self, request: PeerRequest[Any]) -> bytes:
        return msgpack.encode((self.tag, super().encode(request)))

    @override
    def decode[Request: PeerRequest[Any]](self, kind: type[Request], body: bytes) -> Request:
        return super().decode(kind, decode_message(body, _Nested).body)

    @override
    def encode_result(self, kind: Any, result: Any) -> bytes:
        return msgpack.encode(b"" if kind is NoneType else super().encode_result(kind, result))

    @override
    def decode_result(self, kind: Any, body: bytes) -> Any:
        return super().decode_result(kind, decode_message(body, bytes))


class _Nested(Struct, array_like=True):
    tag: int
    body: bytes
