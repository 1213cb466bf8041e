"""The response fields that describe what a change destroys or stops."""

from typing import Annotated, NotRequired, TypedDict

from msgspec import Meta

from sprawl.broker.effects.model import EffectKind, Resource
from sprawl.common.api_types import Count


class Effect(TypedDict):
    """One consequence of a change. `name` is null if the caller may not see the resource."""

    kind: Annotated[
        EffectKind, Meta(description="`unknown` means that the effect could not be computed.")
    ]
    resource: Resource
    text: Annotated[str, Meta(description="A sentence for people. Its wording may change.")]
    name: str | None
    messages: Annotated[
        Count | None,
        Meta(description='The number of messages. It is exact unless `text` says "up to".'),
    ]


class Preview(TypedDict):
    """The effects of a change. With `dry_run`, it was not applied, and `confirmation` is the value for `confirm`."""

    dry_run: bool
    effects: list[Effect]
    confirmation: NotRequired[str]


class WithEffects(TypedDict):
    """The fields of `Preview`, in a resource that a destructive request has returned."""

    dry_run: NotRequired[bool]
    effects: NotRequired[list[Effect]]
    confirmation: NotRequired[str]
