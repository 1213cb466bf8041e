"""Finds topics: one by name, or a page of all.

In: a name, or a prefix and a page token. Out: what the engine holds. Invariants: the order of a list
is that of creation, the same on every node and after every start, so a page token of one is good for
all; it is opaque, and never a defect when it is damaged.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from binascii import Error as Base64Error
from collections.abc import Iterator
from itertools import islice
from struct import Struct
from typing import Final

from sprawl.broker.engine import Engine, TopicInfo, TopicSummary
from sprawl.broker.topic_name import check_topic_name
from sprawl.errors import InvalidRequest, NotFound
from sprawl.limits import TOPIC_NAMES_LISTED_MAX, TOPICS_PAGE_MAX
from sprawl.metrics.registry import gauge

_PLACE: Final = Struct("<qQ")


def find_topic(engine: Engine, name: str) -> TopicInfo:
    """The topic; NotFound when there is none, InvalidRequest when it cannot be a name."""
    found = engine.topic_get(check_topic_name(name))
    if found is None:
        raise NotFound(f"topic {name!r} does not exist", code="topic_not_found")
    return found


def topics_page(
    engine: Engine, prefix: str, limit: int, page_token: str, *, deleted: bool = False
) -> tuple[list[TopicSummary], str | None]:
    """Up to ``limit`` topics behind ``page_token`` (empty: the first), and the next token."""
    page, after = engine.topics_page(prefix, _place(page_token), limit, deleted=deleted)
    return page, None if after is None else _token(after)


def all_topics(engine: Engine) -> Iterator[TopicSummary]:
    """Every topic; the engine is asked a page at a time."""
    after: tuple[int, int] | None = None
    while True:
        page, after = engine.topics_page("", after, TOPICS_PAGE_MAX)
        yield from page
        if after is None:
            return


def listed_topics(engine: Engine) -> tuple[int, list[str]]:
    """How many topics there are, and the names of the first of them."""
    names = [topic["name"] for topic in islice(all_topics(engine), TOPIC_NAMES_LISTED_MAX)]
    return gauge(engine.stats(), "topics"), names


def _token(after: tuple[int, int]) -> str:
    raw = _PLACE.pack(*after)
    return urlsafe_b64encode(raw).rstrip(b"=").decode("ascii")


def _place(token: str) -> tuple[int, int] | None:
    if not token:
        return None
    try:
        raw = urlsafe_b64decode(token + "=" * (-len(token) % 4))
    except (Base64Error, ValueError) as error:
        raise _bad_token() from error
    if len(raw) != _PLACE.size:
        raise _bad_token()
    created_ns, topic_id = _PLACE.unpack(raw)
    return created_ns, topic_id


def _bad_token() -> InvalidRequest:
    return InvalidRequest("page_token is not one that this endpoint gave", code="invalid_parameter")
