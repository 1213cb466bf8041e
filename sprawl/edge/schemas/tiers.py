"""The request and the response of ``POST /v1/tiers/cloud:flush``."""

from typing import Annotated, Literal, TypedDict

from msgspec import Meta, Struct


class FlushRequest(Struct, forbid_unknown_fields=True):
    """Starts an upload or, with the ``id`` of an earlier response, polls it on any node."""

    id: Annotated[str, Meta(max_length=64)] = ""


class Flush(TypedDict):
    """The progress of an upload."""

    id: str
    state: Literal["running", "completed"]
    detail: str
