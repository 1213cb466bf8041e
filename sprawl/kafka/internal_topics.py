"""The names of Kafka's internal topics, which Kafka clients cannot create.

Tools such as Burrow read these topics, and would take an empty one for a cluster without groups or
transactions. A topic that already has such a name is an ordinary topic.
"""

from typing import Final

INTERNAL_TOPICS: Final = frozenset(
    {"__cluster_metadata", "__consumer_offsets", "__share_group_state", "__transaction_state"}
)
