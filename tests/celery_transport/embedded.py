"""A gevent worker that an application starts itself, without Celery's command line."""

from gevent import monkey

monkey.patch_all()

import signal  # noqa: E402

import gevent  # noqa: E402
from celery.worker import state  # noqa: E402

from tests.celery_transport.tasks import app  # noqa: E402

app.set_default()
app.log.setup(loglevel="INFO")
worker = app.WorkController(
    pool_cls="gevent",
    concurrency=3,
    without_mingle=True,
    ready_callback=lambda _: app.log.get_default_logger().info("The worker is ready."),
)
# Unlike ``worker.stop``, this also interrupts Celery's attempts to reconnect.
gevent.signal_handler(signal.SIGTERM, setattr, state, "should_stop", 0)
worker.start()
