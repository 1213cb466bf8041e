"""The blocking form of ``sprawl.client.job_batches``."""

from sprawl.client.background import BackgroundLoop
from sprawl.client.job_batches import JobBatches as AsyncJobBatches
from sprawl.client.sync_methods import blocking, blocking_iterator


class JobBatches:
    """The job batches that were submitted, returned by ``Client.job_batches``."""

    def __init__(self, loop: BackgroundLoop, job_batches: AsyncJobBatches) -> None:
        self._loop = loop
        self._api = job_batches

    get = blocking(AsyncJobBatches.get)
    wait = blocking(AsyncJobBatches.wait)
    list = blocking_iterator(AsyncJobBatches.list)
    cancel = blocking(AsyncJobBatches.cancel)
    resume = blocking(AsyncJobBatches.resume)
    delete = blocking(AsyncJobBatches.delete)
