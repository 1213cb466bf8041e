"""The effects of an administrative request, which a dry run previews."""

import msgspec

from sprawl.client._record import JsonRecord


class Effect(JsonRecord, frozen=True):
    """One consequence of a request.

    Attributes:
        kind: ``delete``, ``skip``, ``redeliver``, ``reorder``, ``stop`` or ``unknown``.
        resource: The kind of thing that is affected, such as ``subscription``.
        text: A sentence that describes the effect.
        name: The name of the affected resource, if there is one.
        messages: The number of affected messages, if it is known.
    """

    kind: str
    resource: str
    text: str
    name: str | None = None
    messages: int | None = None


class Result(JsonRecord, frozen=True, kw_only=True):
    """The fields that the results of administrative requests share.

    Attributes:
        dry_run: Whether this is the result of a dry run, which has changed nothing.
        effects: What the request did or would do.
        confirmation: After a dry run, the value for the ``confirm`` parameter of the HTTP API.
    """

    dry_run: bool = False
    effects: list[Effect] = msgspec.field(default_factory=list)
    confirmation: str | None = None
