"""Derive endpoints from types. See docs/contributing/requests.md.

The inputs are the fields of an operation, or the parameters of a function. Their types and the type
of the result determine how the request is parsed, the response, and the OpenAPI entry.
"""

from collections.abc import Callable, Iterable
from inspect import Parameter as Argument
from inspect import signature
from string import Formatter
from types import NoneType
from typing import Any, Final, Union, get_args, get_origin

from msgspec import UNSET, Struct, inspect, to_builtins
from starlette.responses import Response

from sprawl.broker.effects.schemas import Preview
from sprawl.broker.operation_table.row import Http, Row
from sprawl.broker.operation_table.rows import OPERATIONS
from sprawl.broker.operations.requests.base import Operation
from sprawl.common.api_types import Header, Query
from sprawl.edge.request.call import Call, Changed
from sprawl.edge.request.endpoint import Endpoint, Parameter, query_parameter
from sprawl.edge.request.formats import json_response
from sprawl.edge.request.json_body import decode
from sprawl.edge.request.previews import effects_response
from sprawl.edge.request.query import QueryParams, choice, flag, integer
from sprawl.edge.schemas.requests import Nothing

_HOST_ONLY_NOTE: Final = " Host-only without authentication."


def endpoint(
    route: str | type[Operation[Any]], /, **columns: Any
) -> Callable[[Callable[..., object]], Endpoint]:
    """Turn a function that takes a ``Call`` and its inputs into an endpoint.

    ``route`` is a method and a path, or the operation whose row has the route, name and rights. The
    first line of the function's docstring is the summary. ``columns`` are fields of ``Endpoint``.
    """
    if isinstance(route, str):
        columns["method"], columns["path"] = route.split()
    else:
        columns |= operation_columns(route)

    def derive(function: Callable[..., object]) -> Endpoint:
        declared = signature(function)
        _call, *inputs = declared.parameters.values()
        columns.setdefault("name", function.__name__)
        columns.setdefault("summary", (function.__doc__ or "").partition("\n")[0])
        return _derive(function, inputs, declared.return_annotation, **columns)

    return derive


def row_endpoint(row: Row[Any], http: Http) -> Endpoint:
    """Build the endpoint that only runs an operation."""

    async def run(call: Call, **inputs: object) -> object:
        operation = row.request(**inputs)
        if row.preview is None:
            return await call.run(operation)
        return (await call.change(operation))._replace(status=http.status)

    result = None if http.status == 204 else row.request.result_type()
    if row.preview is not None:
        result = Changed[result and result | None]  # type: ignore[misc]
    return _derive(
        run,
        signature(row.request).parameters.values(),
        result,
        summary=http.summary,
        errors=http.errors,
        statuses=(http.status,),
        **operation_columns(row.request),
    )


def operation_columns(operation: type[Operation[Any]]) -> dict[str, Any]:
    """Return the name, route and access rules in an operation's row, as fields of ``Endpoint``."""
    row = OPERATIONS[operation]
    assert row.audit is not None
    return row.audit._asdict() | {
        "permission": row.permission,
        "permission_parts": row.permission_parts,
        "is_routine": row.is_routine,
        "guard": "local" if row.is_host_only else "none",
    }


def _derive(
    function: Callable[..., object],
    arguments: Iterable[Argument],
    result: Any,
    *,
    statuses: tuple[int, ...] = (),
    is_secret: bool = False,
    **columns: Any,
) -> Endpoint:
    """Build an endpoint. The first of ``statuses`` is the default. ``is_secret`` forbids caching."""
    inputs = _Inputs(columns["path"], arguments)
    has_preview, has_empty_body = get_origin(result) is Changed, columns.get("request") is Nothing
    responses = columns.pop("responses", None) or _response_types(result, statuses)
    status = next(iter(responses))

    async def handle(call: Call) -> Response:
        if has_empty_body:
            decode(call.body, Nothing)
        returned = function(call, **inputs.parse(call))
        result = await returned if hasattr(returned, "__await__") else returned
        response = _encode(call, result, status)
        if is_secret:
            response.headers["Cache-Control"] = "no-store"
        return response

    errors = columns.get("errors", ())
    columns["errors"] = (*(one for one in inputs.errors if one not in errors), *errors)
    columns["parameters"] = (*inputs.parameters, *columns.get("parameters", ()))
    columns.setdefault("request", inputs.body_type)
    if columns.get("guard") == "local":
        columns["summary"] += _HOST_ONLY_NOTE
    return Endpoint(handler=handle, responses=responses, has_preview=has_preview, **columns)


def _response_types(result: Any, statuses: Iterable[int]) -> dict[int, Any]:
    """Return the body's type by status. ``Changed[T | None]`` means that a dry run may lack ``T``."""
    if get_origin(result) is Changed:
        (result,) = get_args(result)
    if result in {None, NoneType}:
        return {204: None}
    body = _without_none(result)
    preview = body if body is result else body | Preview
    return {one: preview if one == 200 else body for one in statuses or (200,)}


def _encode(call: Call, result: object, status: int) -> Response:
    if isinstance(result, Response):
        return result
    if isinstance(result, Changed):
        # The result of `Call.change` always has a status, which must not replace 204.
        status = status if status == 204 else result.status or status
        document = None if status == 204 else _as_json(result.document)
        return effects_response(call, result.effects, document, status, requested=result.requested)
    if status == 204:
        return Response(status_code=204)
    return json_response(_as_json(result), status)


def _as_json(result: object) -> Any:
    return to_builtins(result) if isinstance(result, Struct) else result


class _Inputs:
    """The parsers of an endpoint's inputs, and the parameters and error codes that they imply."""

    def __init__(self, path: str, arguments: Iterable[Argument]) -> None:
        self.body_type: Any = None
        self.parameters: Final[list[Parameter]] = []
        self.errors: Final[list[str]] = []
        self._parsers: Final[dict[str, Callable[[Call], object]]] = {}
        self._path_names: Final = [one[1] for one in Formatter().parse(path) if one[1]]
        for one in arguments:
            self._add(one.name, _without_none(one.annotation), is_required=one.default is one.empty)

    def parse(self, call: Call) -> dict[str, object]:
        """Return the inputs that the request has, by name. Raises InvalidRequest."""
        parsers = self._parsers.items()
        return {name: value for name, parse in parsers if (value := parse(call)) is not UNSET}

    def _add(self, name: str, kind: Any, *, is_required: bool) -> None:
        source = getattr(kind, "__metadata__", [None])[-1]
        if name == "body":
            self.body_type = kind
            self._parsers[name] = lambda it: decode(it.body, kind)
            self.errors.extend(["bad_json", "invalid_member"])
        elif is_required:
            if not self._path_names or isinstance(source, Query | Header):
                raise TypeError(
                    f"input {name} is not a parameter of the path, so it needs a default"
                )
            path_name = self._path_names.pop(0)
            self._parsers[name] = lambda it: it.path[path_name]
        elif isinstance(source, Query):
            self.parameters.append(parameter := query_parameter(name, kind))
            parse = source.parse or _query_parser(parameter.type)
            self._parsers[name] = lambda it: parse(it.query, name) if name in it.query else UNSET
            self.errors.extend(["invalid_parameter"] if name == "limit" else [])
        elif isinstance(source, Header):
            self.parameters.append(Parameter(source.name, str, source.description, "header"))
            self._parsers[name] = lambda it: it.headers.get(source.name.lower(), UNSET)


def _query_parser(kind: Any) -> Callable[[QueryParams, str], object]:
    match inspect.type_info(kind):
        case inspect.StrType():
            return dict.__getitem__
        case inspect.BoolType():
            return flag
        case inspect.IntType(ge=int(minimum), le=int(maximum)):
            return lambda query, name: integer(query, name, minimum, minimum, maximum)
        case inspect.LiteralType():
            values = get_args(kind)
        case inspect.Metadata(extra_json_schema={"enum": values}):
            pass
        case _:
            raise TypeError(f"a query parameter of type {kind} needs a `parse` function")
    by_text = {str(one): one for one in values}
    return lambda query, name: by_text[choice(query, name, "", tuple(by_text))]


def _without_none(kind: Any) -> Any:
    return get_args(kind)[0] if get_origin(kind) is Union else kind
