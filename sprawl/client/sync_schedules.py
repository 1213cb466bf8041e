"""The blocking form of ``sprawl.client.schedules``."""

from sprawl.client.background import BackgroundLoop
from sprawl.client.schedules import Schedules as AsyncSchedules
from sprawl.client.sync_methods import blocking, blocking_iterator


class Schedules:
    """Schedule administration, returned by ``Client.schedules``."""

    def __init__(self, loop: BackgroundLoop, schedules: AsyncSchedules) -> None:
        self._loop = loop
        self._api = schedules

    put = blocking(AsyncSchedules.put)
    get = blocking(AsyncSchedules.get)
    pause = blocking(AsyncSchedules.pause)
    resume = blocking(AsyncSchedules.resume)
    run = blocking(AsyncSchedules.run)
    list = blocking_iterator(AsyncSchedules.list)
    delete = blocking(AsyncSchedules.delete)
