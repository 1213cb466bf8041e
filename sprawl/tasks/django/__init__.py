"""A backend for ``django.tasks``. Each Django task is a task of a Sprawl application.

| Subject | Modules |
|---|---|
| Django's interface | ``backend`` |
| The application, and finding its tasks | ``application``, ``discovery`` |
| Running a task | ``adapter`` |
| Results | ``results``, ``errors`` |
| The outbox's table | ``apps``, ``migrations`` |
"""

from sprawl.tasks.django.backend import SprawlBackend, get_worker_application

__all__ = ["SprawlBackend", "get_worker_application"]
