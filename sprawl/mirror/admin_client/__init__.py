"""A small Kafka client for the requests that describe a cluster. Start with ``client``.

librdkafka's admin client is not used, because it caches coordinators, crashes when one restarts,
hides some kinds of group, and reports some errors as empty results.
"""
