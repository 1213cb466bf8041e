"""Render the OpenAPI document as the manual's pages of endpoints and of bodies."""

import re
from collections import Counter
from collections.abc import Iterator
from itertools import groupby
from typing import Final

from markup import code, table

from sprawl.common.api_types import JsonObject
from sprawl.edge.endpoints import ENDPOINTS, openapi
from sprawl.edge.request.endpoint import Endpoint

_DOCUMENT: Final = openapi.document([one for one in ENDPOINTS if not one.is_legacy], version="")
_SCHEMAS: Final[dict[str, JsonObject]] = _DOCUMENT["components"]["schemas"]
_PREVIEW_FIELDS: Final = _SCHEMAS["Preview"]["properties"].keys()
# Errors that so many endpoints return that the page names them once.
_GENERAL_ERRORS: Final = """
    bad_json invalid_member missing_member invalid_parameter invalid_topic topic_not_found
    subscription_not_found forbidden not_available unavailable""".split()
# A parameter of at least this many endpoints is described once.
_SHARED_PARAMETER_USES_MIN: Final = 6
# A body refers to a smaller one for its fields if that has at least this many.
_SHARED_FIELDS_MIN: Final = 5
# Bodies whose fields are settings, which have their own tables.
_SETTINGS_TABLES: Final = {
    "topics.md#settings": ("TopicConfig", "Retention"),
    "subscriptions.md#options": (
        "SubscriptionConfig",
        "SubscriptionPatch",
        "Filter",
        "Push",
        "PushPatch",
    ),
}
_SETTINGS_LINKS: Final = {name: link for link, names in _SETTINGS_TABLES.items() for name in names}
# A larger maximum only keeps a number within its type.
_SHOWN_BOUND_MAX: Final = 1 << 31
_SHOWN_CHOICES_MAX: Final = 20


def _link(name: str, page: str = "") -> str:
    return f"[{name}]({_SETTINGS_LINKS.get(name, f'{page}#{name.lower()}')})"


def _type(schema: JsonObject, page: str = "") -> str:
    """Describe a JSON schema in a phrase. ``page`` is the page that has the named ones."""
    if "$ref" in schema:
        return _link(schema["$ref"].rpartition("/")[2], page)
    if "anyOf" in schema:
        members = sorted(filter(None, schema["anyOf"]), key=lambda one: one.get("type") == "null")
        return " or ".join(_type(member, page) for member in members)
    if 0 < len(schema.get("enum", ())) <= _SHOWN_CHOICES_MAX:
        return ", ".join(map(code, schema["enum"]))
    kind: str = schema.get("type", "any")
    if kind == "array":
        return f"list of {_type(schema['items'], page)}" if schema["items"] else "list"
    if schema.get("format") == "date-time":
        return "time"
    if "minimum" in schema and schema.get("maximum", _SHOWN_BOUND_MAX) < _SHOWN_BOUND_MAX:
        return f"{kind} from {schema['minimum']:,.12g} to {schema['maximum']:,.12g}"
    return kind


def _description(schema: JsonObject) -> str:
    # msgspec attaches the description of a field that may be null to one member of its union.
    texts = (one.get("description", "") for one in (schema, *schema.get("anyOf", ())))
    text = " ".join(filter(None, texts)).replace("``", "`")
    if schema.get("default") is not None:
        text = f"{text} Default: {code(schema['default'])}.".lstrip()
    return re.sub(r' ?Default: `(""|\[\]|\{\}|false)`\.', "", text)


def _bodies(content: JsonObject) -> str:
    """Name the body of each media type. JSON is implied."""
    described = []
    for media, body in content.items():
        schema = body["schema"]
        name = _type(schema, "schemas.md") if schema.keys() & {"$ref", "anyOf"} else ""
        shown = "" if media == "application/json" and name else code(media)
        described.append(" as ".join(filter(None, (name, shown))))
    return ", or ".join(described)


def _parameters(endpoint: Endpoint) -> list[tuple[str, str, str]]:
    parameters = _DOCUMENT["paths"][endpoint.path][endpoint.method.lower()]["parameters"]
    return [
        (
            code(one["name"]) + (" header" if one["in"] == "header" else ""),
            _type(one["schema"]),
            one["description"],
        )
        for one in parameters
        if one["in"] != "path"
    ]


def _endpoint(endpoint: Endpoint, shared: list[tuple[str, str, str]]) -> Iterator[str]:
    operation = _DOCUMENT["paths"][endpoint.path][endpoint.method.lower()]
    request = operation.get("requestBody", {})
    responses = (
        f"{status} {_bodies(operation['responses'][str(status)].get('content', {}))}".strip()
        for status in endpoint.responses
    )
    parameters = _parameters(endpoint)
    facts = {
        "Permission": code(endpoint.permission),
        "Request": f"{_bodies(request.get('content', {}))}. {request.get('description', '')}",
        "Response": "; ".join(responses),
        "Shared parameters": ", ".join(one[0] for one in parameters if one in shared),
        "Errors": ", ".join(code(name) for name in endpoint.errors if name not in _GENERAL_ERRORS),
    }
    yield f"### `{endpoint.method} {endpoint.path}`"
    yield endpoint.summary
    lines = ((name, text.strip(". ")) for name, text in facts.items())
    yield "\n".join(f"- {name}: {text}" for name, text in lines if text)
    if own := [one for one in parameters if one not in shared]:
        yield table(("Parameter", "Type", "Meaning"), own)


def _legacy_endpoints() -> str:
    routes: dict[tuple[str, ...], list[str]] = {}
    for one in (one for one in ENDPOINTS if one.is_legacy):
        names = ", ".join(code(parameter.name) for parameter in one.parameters)
        description = (one.summary, code(one.permission), names)
        routes.setdefault(description, []).append(code(f"{one.method} {one.path}"))
    rows = ((", ".join(aliases), *description) for description, aliases in routes.items())
    return table(("Endpoint", "Purpose", "Permission", "Parameters"), rows)


def endpoints() -> str:
    """Return the page of all endpoints, grouped by their collection."""
    current = [one for one in ENDPOINTS if not one.is_legacy]
    uses = Counter(parameter for one in current for parameter in _parameters(one))
    shared = [parameter for parameter, count in uses.items() if count >= _SHARED_PARAMETER_USES_MIN]
    parts = [
        "# Endpoints",
        (
            "`GET /openapi.json` returns the same information as an OpenAPI document."
            " [Access control](access-control.md#permissions) defines the permissions."
            " Each endpoint lists its [errors](errors.md), except those that many share:"
            f" {', '.join(map(code, _GENERAL_ERRORS))}."
        ),
        "Many endpoints take these **shared parameters**:",
        table(("Parameter", "Type", "Meaning"), shared),
    ]
    for prefix, group in groupby(current, lambda one: re.split(r":|(?<!^/v1)\b/", one.path)[0]):
        parts.append(f"## {prefix}")
        parts += (part for one in group for part in _endpoint(one, shared))
    parts += [
        "## Legacy API",
        "These routes use the same topics as `/v1`. Use `/v1` in new programs.",
        _legacy_endpoints(),
    ]
    return "\n\n".join(parts) + "\n"


def _base(name: str) -> str | None:
    """Return the largest other body whose fields this one has too, or None."""
    fields = _SCHEMAS[name].get("properties", {}).items()
    candidates = [
        (len(other["properties"]), other_name)
        for other_name, other in _SCHEMAS.items()
        if _SHARED_FIELDS_MIN <= len(other.get("properties", ())) < len(fields)
        and all(field in fields for field in other["properties"].items())
    ]
    return max(candidates)[1] if candidates else None


def _body(name: str) -> Iterator[str]:
    schema = _SCHEMAS[name]
    fields: JsonObject = dict(schema.get("properties", {}))
    yield f"## {name}"
    yield _description(schema)
    if base := _base(name):
        yield f"It has the fields of {_link(base)}, and these:"
        fields = {
            key: one for key, one in fields.items() if key not in _SCHEMAS[base]["properties"]
        }
    required = schema.get("required", ())
    has_effects = "effects" in fields and "effects" not in required
    if has_effects:
        fields = {key: one for key, one in fields.items() if key not in _PREVIEW_FIELDS}
    rows = [
        (code(key) + ("" if key in required else "?"), _type(one), _description(one))
        for key, one in fields.items()
    ]
    if any(meaning for *_, meaning in rows):
        yield table(("Field", "Type", "Meaning"), rows)
    elif rows:
        yield table(("Field", "Type"), (row[:2] for row in rows))
    if has_effects:
        yield f"A destructive request adds the fields of {_link('Preview')}."


def schemas() -> str:
    """Return the page of all request and response bodies, ordered by name."""
    parts = [
        "# Request and response bodies",
        (
            "These are the JSON bodies of the [endpoints](endpoints.md). A field with `?` may be"
            " omitted, unless its description requires it. A time is in RFC 3339 format. A request"
            " with an unknown field is rejected, and a response may have more fields than are listed."
        ),
        *(part for name in sorted(_SCHEMAS.keys() - _SETTINGS_LINKS) for part in _body(name)),
    ]
    return "\n\n".join(filter(None, parts)) + "\n"
