"""The handler of ``/v1/topic-diagnoses``."""

from msgspec import structs
from starlette.responses import Response

from sprawl.broker.diagnosis.topics import TopicDiagnoses
from sprawl.broker.topics.lookup import visible_topics_page
from sprawl.broker.topics.stats import refresh_summaries
from sprawl.edge.request.call import Call
from sprawl.edge.request.formats import json_response
from sprawl.edge.request.query import integer
from sprawl.limits import TOPICS_PAGE_DEFAULT, TOPICS_PAGE_MAX


async def page(call: Call) -> Response:
    """Return the warnings about one page of the topics that the caller may see."""
    limit = integer(call.query, "limit", TOPICS_PAGE_DEFAULT, 1, TOPICS_PAGE_MAX)
    broker, token = call.broker, call.query.get("page_token", "")
    topics, next_token = visible_topics_page(call.engine, call.principal, "", limit, token)
    omissions: list[str] = []
    topics = await refresh_summaries(call.engine, broker.partitions, topics, omissions)
    diagnoses = TopicDiagnoses(
        call.engine, call.view, broker.delivery, broker.storage.interests, call.principal
    )
    warnings, is_complete = await diagnoses.check(topics)
    return json_response(
        {
            "diagnoses": [{"topic": name, **structs.asdict(one)} for name, one in warnings.items()],
            "next_page_token": next_token,
            "complete": is_complete and not omissions,
        }
    )
