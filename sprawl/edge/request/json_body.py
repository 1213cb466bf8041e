"""Parse JSON request bodies and validate them against the types in ``schemas.requests``.

msgspec decides whether a value is valid. This module turns its errors into the API's: ``bad_json``,
or ``invalid_member`` with the JSON pointer (RFC 6901) of the field, its constraint and its value.
"""

from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Iterable, Iterator, Sized
from functools import cache
from itertools import batched, chain
from typing import Annotated, Any, Final, TypeGuard, Union, get_args, get_origin

import msgspec
import orjson
from msgspec import UnsetType, inspect, structs

from sprawl.errors import InvalidRequest
from sprawl.limits import COLD_BODY_BYTES_MAX, JSON_DEPTH_MAX
from sprawl.util.decoding import prepared

_TYPE_DESCRIPTIONS: Final[dict[type[inspect.Type], str]] = {
    inspect.NoneType: "null",
    inspect.BoolType: "true or false",
    inspect.IntType: "an integer between {0.ge} and {0.le}",
    inspect.FloatType: "a number between {0.ge} and {0.le}",
    inspect.StrType: "a string of at most {0.max_length} characters",
    inspect.ListType: "an array of at most {0.max_length} items",
    inspect.DictType: "an object of at most {0.max_length} fields",
    inspect.StructType: "an object",
}
# Building this many arrays and objects takes about 20 ms.
_BUILT_CONTAINERS_MAX: Final = 100_000
# Items that are validated together in the search for an invalid one.
_SEARCH_STEP: Final = 256


def decode[T](body: bytes, model: type[T], pointer: str = "") -> T:
    """Decode a JSON body as ``model``. An empty body counts as ``{}``. Raises InvalidRequest.

    Above ``COLD_BODY_BYTES_MAX``, fields of type ``Any`` may be ``msgspec.Raw``.
    """
    if len(body) > COLD_BODY_BYTES_MAX and _count_brackets(body) > _BUILT_CONTAINERS_MAX:
        return _decode_without_building(body, model, pointer)
    return _validate(_parse_optional(body), model, pointer)[1]


def decode_fields(body: bytes, model: type[msgspec.Struct]) -> dict[str, object]:
    """Validate a body like ``decode``, but return only the fields it contains, unconverted."""
    fields, _ = _validate(_parse_optional(body), model)
    assert isinstance(fields, dict)
    return fields


def convert[T](value: object, model: type[T], pointer: str = "") -> T:
    """Convert parsed JSON to ``model``. ``pointer`` is the value's location, used in errors."""
    try:
        return msgspec.convert(value, prepared(model))
    except msgspec.ValidationError as error:
        info = _without_metadata(inspect.type_info(model))
        if not _is_too_long(value, info):
            # msgspec reports the path only as text and omits map keys, so find the invalid child.
            for child in _children(value, _unwrap_type(model), pointer):
                convert(*child)
        if isinstance(info, inspect.StructType) and isinstance(value, dict):
            for name in (one.encode_name for one in info.fields if one.required):
                if name not in value:
                    location = _join_json_pointer(pointer, name)
                    detail = f"{location} is required"
                    raise InvalidRequest(
                        detail, code="missing_member", location=location
                    ) from error
        raise _invalid_value(value, info, pointer) from error


def parse(body: bytes) -> object:
    """Parse JSON, ignoring a UTF-8 byte order mark. Raises InvalidRequest (``bad_json``)."""
    try:
        document: object = orjson.loads(body.removeprefix(BOM_UTF8))
    except orjson.JSONDecodeError as error:
        if body.startswith((BOM_UTF16_LE, BOM_UTF16_BE)):
            raise InvalidRequest("the body is UTF-16; save it as UTF-8", code="bad_json") from error
        raise InvalidRequest(f"the body is not JSON: {error}", code="bad_json") from error
    if _count_brackets(body) > JSON_DEPTH_MAX:
        # orjson parses deeper documents than it can encode, or than an error message can show.
        try:
            orjson.dumps(document)
        except orjson.JSONEncodeError as error:
            raise too_deep() from error
    return document


def nesting_depth(value: object) -> int:
    """Return the number of levels of arrays and objects in a parsed document."""
    depth, level = 0, [value]
    while containers := [one for one in level if isinstance(one, (dict, list))]:
        children = (
            one.values() if isinstance(one, dict) else one for one in filter(None, containers)
        )
        depth, level = depth + 1, list(chain.from_iterable(children))
    return depth


def too_deep() -> InvalidRequest:
    """Return the error for a document with too many levels to parse."""
    detail = f"the body is nested deeper than json_depth_max {JSON_DEPTH_MAX}"
    return InvalidRequest(detail, code="bad_json")


def unknown_field(name: str, allowed: list[str], pointer: str = "") -> InvalidRequest:
    """Return the error for an unexpected field in the object at ``pointer``."""
    detail = f"unknown field {name[:64]!r}; allowed fields: {', '.join(allowed) or 'none'}"
    return InvalidRequest(detail, code="invalid_member", location=_join_json_pointer(pointer, name))


def _count_brackets(body: bytes) -> int:
    """Return an upper bound on the number of arrays and objects in a body."""
    return body.count(b"[") + body.count(b"{")


def _decode_without_building[T](body: bytes, model: type[T], pointer: str) -> T:
    """Decode a body but for its free-form values. It stops at the first error, in msgspec's words."""
    raw_model: type[T] = _with_raw_values(model)  # type: ignore[arg-type]
    try:
        return msgspec.json.decode(body.removeprefix(BOM_UTF8), type=prepared(raw_model))
    except msgspec.ValidationError as error:
        detail = f"{pointer or 'the body'} is invalid: {str(error)[:256]}"
        raise InvalidRequest(detail, code="invalid_member", location=pointer) from error
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidRequest(f"the body is not JSON: {error}", code="bad_json") from error


@cache
def _with_raw_values(model: Any) -> Any:
    """Return a type with ``msgspec.Raw`` in place of each ``Any``. A struct becomes a subclass."""
    origin, arguments = get_origin(model), get_args(model)
    if origin is Annotated:
        return Annotated[_with_raw_values(arguments[0]), *arguments[1:]]
    if origin in {list, Union}:
        return origin[*map(_with_raw_values, arguments)]
    if inspect.is_struct_type(model):
        changed = [
            (field.name, raw, field.default)
            for field in structs.fields(model)
            if (raw := _with_raw_values(field.type)) != field.type
        ]
        return msgspec.defstruct(model.__name__, changed, bases=(model,)) if changed else model
    return msgspec.Raw if model is Any else model


def _validate[T](document: object, model: type[T], pointer: str = "") -> tuple[object, T]:
    """Return the document and its conversion. Like JSON Schema, accept 3600.0 as an integer."""
    try:
        return document, msgspec.convert(document, prepared(model))
    except msgspec.ValidationError:
        document = _whole_floats_to_integers(document, inspect.type_info(model))
    return document, convert(document, model, pointer)


def _whole_floats_to_integers(value: object, info: inspect.Type) -> object:
    """Replace the whole floats in those places of ``value`` where ``info`` expects an integer."""
    if isinstance(info := _without_metadata(info), inspect.UnionType):
        for member in info.types:
            value = _whole_floats_to_integers(value, member)
    elif isinstance(info, inspect.IntType) and isinstance(value, float):
        # A larger float may have been rounded when it was parsed.
        return int(value) if value.is_integer() and abs(value) < 2**53 else value
    elif isinstance(info, inspect.ListType) and isinstance(value, list):
        if not _is_too_long(value, info):
            return [_whole_floats_to_integers(item, info.item_type) for item in value]
    elif isinstance(info, inspect.StructType) and isinstance(value, dict):
        return value | {
            field.encode_name: _whole_floats_to_integers(value[field.encode_name], field.type)
            for field in info.fields
            if field.encode_name in value
        }
    return value


def _without_metadata(info: inspect.Type) -> inspect.Type:
    """Strip the wrapper that a description adds."""
    return info.type if isinstance(info, inspect.Metadata) else info


def _parse_optional(body: bytes) -> object:
    return parse(body) if body and body != BOM_UTF8 else {}


def _unwrap_type(model: Any) -> Any:
    """Strip ``| UnsetType`` and ``Annotated`` from a type."""
    while get_origin(model) is Annotated or UnsetType in get_args(model):
        model = get_args(model)[0]
    return model


def _children(value: object, model: Any, pointer: str) -> Iterator[tuple[object, Any, str]]:
    """Yield the value, type and pointer of each item that may be invalid.

    Raises InvalidRequest at an unknown field.
    """
    if isinstance(value, list) and get_origin(model) is list:
        for index, item in _suspects(enumerate(value), get_args(model)[0]):
            yield item, get_args(model)[0], f"{pointer}/{index}"
    elif isinstance(value, dict) and get_origin(model) is dict:
        for name, item in _suspects(value.items(), get_args(model)[1]):
            yield item, get_args(model)[1], _join_json_pointer(pointer, name)
    elif isinstance(value, dict) and inspect.is_struct_type(model):
        types = {field.encode_name: field.type for field in structs.fields(model)}
        for name, item in value.items():
            if name not in types:
                raise unknown_field(name, list(types), pointer)
            yield item, types[name], _join_json_pointer(pointer, name)


def _suspects[Key](items: Iterable[tuple[Key, object]], model: Any) -> Iterator[tuple[Key, object]]:
    """Skip the runs of valid items, which is much faster than converting each."""
    for run in batched(items, _SEARCH_STEP, strict=False):
        try:
            msgspec.convert([item for _, item in run], prepared(list[model]))
        except msgspec.ValidationError:
            yield from run


def _join_json_pointer(pointer: str, name: str) -> str:
    return f"{pointer}/{name.replace('~', '~0').replace('/', '~1')[:256]}"


def _invalid_value(value: object, info: inspect.Type, pointer: str) -> InvalidRequest:
    actual = repr(len(value) if _is_too_long(value, info) else value)
    if len(actual) > 64:
        actual = actual[:61] + "..."
    detail = f"{pointer or 'the body'} must be {_describe_type(info)}, not {actual}"
    return InvalidRequest(detail, code="invalid_member", location=pointer)


def _is_too_long(value: object, info: inspect.Type) -> TypeGuard[Sized]:
    length_max = getattr(info, "max_length", None)
    return length_max is not None and isinstance(value, Sized) and len(value) > length_max


def _describe_type(info: inspect.Type) -> str:
    """Describe the values that a type accepts."""
    if isinstance(info := _without_metadata(info), inspect.UnionType):
        return " or ".join(map(_describe_type, info.types))
    if isinstance(info, inspect.LiteralType):
        return f"one of {', '.join(map(str, info.values))}"
    return _TYPE_DESCRIPTIONS[type(info)].format(info)
