"""Convert the arguments and the result of a task to and from JSON, as its annotations describe."""

import annotationlib
import inspect
import json
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from functools import cached_property, lru_cache, partial
from pathlib import PurePath
from typing import Any, Final, Never, NoReturn, get_args, get_origin, get_type_hints

import msgspec

from sprawl.client.validation import encode_json

_MASKED_SECRET: Final = b"**********"


class InvalidArguments(TypeError):
    """The arguments of a task do not fit its signature. The message names the parameter."""


class Signature:
    """The parameters and the return type of a task's function.

    The annotations are evaluated on first use, so they can name classes that are defined later.
    """

    def __init__(self, task: str, function: Callable[..., object]) -> None:
        self._task: Final = task
        self._function: Final = function
        self._signature: Final = inspect.signature(
            function, annotation_format=annotationlib.Format.FORWARDREF
        )
        for parameter in self._signature.parameters.values():
            if parameter.kind not in (parameter.POSITIONAL_OR_KEYWORD, parameter.KEYWORD_ONLY):
                raise TypeError(
                    f"task {task} has the {parameter.kind.description} parameter {parameter.name}; "
                    "arguments are sent by name, so use ordinary or keyword-only parameters"
                )

    def check(self) -> None:
        """Raise ``TypeError`` if an annotation cannot be evaluated or decoded."""
        _ = self._decoders

    def bind(self, args: Sequence[object], kwargs: Mapping[str, object]) -> dict[str, object]:
        """Return the arguments of a call by parameter name, or raise ``InvalidArguments``."""
        try:
            return self._signature.bind(*args, **kwargs).arguments
        except TypeError as error:
            raise InvalidArguments(f"{self._task}: {error}") from None

    def encode_arguments(self, args: Sequence[object], kwargs: Mapping[str, object]) -> bytes:
        """Return the payload of a call. Omitted arguments get their defaults in the worker.

        Raises:
            InvalidArguments: A worker with this signature would reject the payload.
        """
        arguments = self.bind(args, kwargs)
        payload = encode_json({name: self._encode(name, one) for name, one in arguments.items()})
        self.decode_arguments(payload)
        return payload

    def decode_arguments(self, payload: bytes) -> dict[str, Any]:
        """Return the keyword arguments in a payload, or raise ``InvalidArguments``."""
        decoder = self._decoders[0]
        try:
            fields = msgspec.structs.asdict(decoder.decode(payload))
        except (ValueError, RecursionError) as error:
            raise InvalidArguments(f"{self._task}: {error}") from None
        return {name: value for name, value in fields.items() if value is not msgspec.UNSET}

    def decode_result(self, value: object) -> Any:
        """Convert a JSON value to the return type, or raise ``TypeError``."""
        try:
            return self._decoders[1].decode(encode_json(value))
        except ValueError as error:
            detail = f"the result of task {self._task} does not fit its return type: {error}"
            raise TypeError(detail) from None

    def _encode(self, name: str, value: object) -> msgspec.Raw:
        try:
            return encode_losslessly(value)
        except (TypeError, ValueError, RecursionError) as error:
            raise InvalidArguments(f"{self._task}: {error} - at `$.{name}`") from None

    @cached_property
    def _decoders(self) -> tuple[msgspec.json.Decoder[Any], msgspec.json.Decoder[Any]]:
        try:
            hints = get_type_hints(self._function, include_extras=True)
            fields = [
                (name, hints.get(name, Any), _default_of(parameter))
                for name, parameter in self._signature.parameters.items()
            ]
            arguments = msgspec.defstruct(
                "Arguments", fields, kw_only=True, forbid_unknown_fields=True
            )
            returned = hints.get("return", Any)
            if returned in (Never, NoReturn):
                returned = Any
            return (
                msgspec.json.Decoder(arguments, dec_hook=_decode_custom),
                msgspec.json.Decoder(returned, dec_hook=_decode_custom),
            )
        except (NameError, TypeError) as error:
            raise TypeError(f"task {self._task} has an unsupported annotation: {error}") from error


def _default_of(parameter: inspect.Parameter) -> object:
    return msgspec.NODEFAULT if parameter.default is parameter.empty else msgspec.UNSET


def _decode_custom(kind: type, value: object) -> object:
    """Decode a type that msgspec does not know."""
    if kind is object:
        return value
    if hasattr(kind, "model_validate_json"):
        return kind.model_validate_json(encode_json(value), by_name=True)
    if issubclass(kind, PurePath):
        return kind(msgspec.convert(value, str))
    raise TypeError(f"cannot decode the type {kind.__name__} from JSON")


def convert_json(value: object, kind: Any) -> Any:
    """Convert a value to JSON and then to a type. Raise ``TypeError`` or ``ValueError``."""
    return _decoder_of(kind).decode(encode_json(value))


@lru_cache(maxsize=1024)
def _decoder_of(kind: Any) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(kind, dec_hook=_decode_custom)


def return_type_of(function: Callable[..., object]) -> Any:
    """Return the type of what a function, or its coroutine, returns. It is ``Any`` if unknown."""
    if isinstance(function, type):
        return function
    while isinstance(function, partial):
        function = function.func
    try:
        kind = annotationlib.get_annotations(function, eval_str=True).get("return", Any)
    except NameError, TypeError:  # A name may be imported only for type checkers.
        return Any
    origin: object = get_origin(kind)
    return get_args(kind)[-1] if origin in (Awaitable, Coroutine) else kind


def encode_losslessly(value: object) -> msgspec.Raw:
    """Encode an argument or a result. Raise ``TypeError`` or ``ValueError`` if JSON would change it."""
    encoded = encode_json(value)
    if value is not None and (b"null" in encoded or _MASKED_SECRET in encoded):
        _reject_lost_values(value)
    return msgspec.Raw(encoded)


def _reject_lost_values(value: object) -> None:
    """Raise an error for NaN and infinity, which would become null, and for masked secrets."""

    def expand(custom: Any) -> object:
        if hasattr(custom, "get_secret_value"):
            raise TypeError(f"Pydantic sends a {type(custom).__name__} as asterisks; pass its id")
        if hasattr(custom, "model_dump"):
            return custom.model_dump()
        return dict(custom) if isinstance(custom, Mapping) else ""

    json.dumps(msgspec.to_builtins(value, str_keys=True, enc_hook=expand), allow_nan=False)
