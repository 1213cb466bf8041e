"""Build the responses of the endpoints that have a preview.

Such an endpoint authorizes and validates the request, computes its ``Effects``, applies the change
if ``Call.may_apply`` allows it, and returns ``Changed``. ``Call.change`` does that for an operation.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from msgspec import to_builtins
from starlette.responses import Response

from sprawl.broker.effects.confirmation import Confirmation
from sprawl.broker.effects.model import Effect, Effects
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response
from sprawl.edge.request.query import flag

# These leave space for other warnings, and keep the header within the buffer of a proxy.
_WARNINGS_MAX: Final = 6
_WARNING_LENGTH_MAX: Final = 400


def is_dry_run(call: Call) -> bool:
    """Return True if the request must change nothing. Raises InvalidRequest."""
    return flag(call.query, "dry_run")


def effects_response(
    call: Call,
    effects: Effects,
    document: Mapping[str, object] | None = None,
    status: int = 200,
    *,
    requested: Iterable[Effect] = (),
) -> Response:
    """Return ``document`` with the effects. All but the ``requested`` ones are also warnings.

    A dry run always gets 200. With ``Prefer: return=representation``, a 204 gets a body instead of
    the warnings.
    """
    is_dry, wants_body = is_dry_run(call), status == 204 and prefers(call, "return=representation")
    if not wants_body:
        expected = set(requested)
        call.warnings.extend(_header_texts([one.text for one in effects if one not in expected]))
    if status == 204 and not (is_dry or wants_body):
        return Response(status_code=204)
    fields = {**(document or {}), "dry_run": is_dry, "effects": to_builtins(list(effects))}
    if is_dry:
        fields["confirmation"] = Confirmation.of(effects).encode()
    return json_response(fields, 200 if is_dry or status == 204 else status)


def _header_texts(texts: Sequence[str]) -> list[str]:
    """Shorten the list, and escape it, because a group's name may contain any character."""
    if len(texts) > _WARNINGS_MAX:
        texts = [*texts[: _WARNINGS_MAX - 1], f"and {len(texts) - _WARNINGS_MAX + 1} more effects"]
    escaped = (one.encode("unicode_escape").decode().replace(",", r"\x2c") for one in texts)
    return [one[:_WARNING_LENGTH_MAX] for one in escaped]


def prefers(call: Call, preference: str) -> bool:
    """Return whether a ``Prefer`` header of the request has a preference."""
    preferences = ",".join(call.headers.get_all("prefer")).lower().replace(" ", "")
    return preference in preferences.split(",")
