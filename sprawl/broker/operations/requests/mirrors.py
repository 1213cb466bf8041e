"""Operations on the records of mirrors."""

from sprawl.broker.operations.requests.base import Operation


class RememberPromotion(Operation[None], tag=88, frozen=True):
    """Store the source of a promoted topic that ``credential`` is about to delete."""

    topic: str
    cluster_id: str
    topic_id: str
    credential: str = ""
