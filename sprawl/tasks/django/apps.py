"""The Django application whose migration creates the outbox's table."""

from django.apps import AppConfig


class SprawlConfig(AppConfig):
    """Sets the label, which would otherwise be ``django``."""

    name = "sprawl.tasks.django"
    label = "sprawl"
