"""The blocking form of ``sprawl.client.dead_letters``."""

from sprawl.client.background import BackgroundLoop
from sprawl.client.dead_letters import DeadLetters as AsyncDeadLetters
from sprawl.client.sync_methods import blocking, blocking_iterator


class DeadLetters:
    """The dead letters of one subscription, returned by ``Client.dead_letters``."""

    def __init__(self, loop: BackgroundLoop, letters: AsyncDeadLetters) -> None:
        self._loop = loop
        self._api = letters

    list = blocking_iterator(AsyncDeadLetters.list)
    redrive = blocking(AsyncDeadLetters.redrive)
    purge = blocking(AsyncDeadLetters.purge)
    status = blocking(AsyncDeadLetters.status)
    cancel = blocking(AsyncDeadLetters.cancel)
    poll = blocking(AsyncDeadLetters.poll)
