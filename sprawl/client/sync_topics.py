"""Topic administration for the blocking client."""

from typing import Any

from sprawl.client.background import BackgroundLoop
from sprawl.client.sync_methods import blocking, blocking_iterator
from sprawl.client.topics import TopicDetails
from sprawl.client.topics import Topics as AsyncTopics


class Topics:
    """Topic administration, returned by ``Client.topics``."""

    def __init__(self, loop: BackgroundLoop, topics: AsyncTopics) -> None:
        self._loop = loop
        self._api = topics

    def put(self, name: str, **config: Any) -> TopicDetails:
        """Create a topic, or update the given settings of an existing one.

        Args:
            name: Topic name.
            **config: Settings, as in ``sprawl.client.topics.Topics.put``.

        Returns:
            The topic's name, configuration and partitions.

        Raises:
            Conflict: A setting cannot be changed to the given value.
        """
        return self._loop.call(self._api.put(name, **config))

    get = blocking(AsyncTopics.get)
    list = blocking_iterator(AsyncTopics.list)
    delete = blocking(AsyncTopics.delete)
    purge = blocking(AsyncTopics.purge)
    undelete = blocking(AsyncTopics.undelete)
