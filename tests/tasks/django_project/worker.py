"""The entry point of the worker command."""

from sprawl.tasks.django import get_worker_application

app = get_worker_application()
