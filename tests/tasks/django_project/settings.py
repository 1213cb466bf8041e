"""The settings of the project that ``test_django.py`` runs, with two backends and one outbox."""

import json
import os

SECRET_KEY = "test"
INSTALLED_APPS = [
    "django.contrib.contenttypes",
    "django.contrib.auth",
    "sprawl.tasks.django",
    "shop",
]
ROOT_URLCONF = "shop.urls"
TIME_ZONE = "Asia/Tokyo"
DATABASES = {"default": json.loads(os.environ["DATABASE"])}
_BACKEND = {"BACKEND": "sprawl.tasks.django.SprawlBackend", "QUEUES": ["urgent", "default", "idle"]}
TASKS = {
    "default": _BACKEND | {"OPTIONS": {"app": "shop", "retry": [0]}},
    "outbox": _BACKEND | {"OPTIONS": {"app": "shop", "outbox": "default"}},
    "immediate": {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"},
}
