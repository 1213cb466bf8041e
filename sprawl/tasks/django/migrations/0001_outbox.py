"""Create the outbox's table. Reversing this keeps it, because it may have jobs."""

from typing import Any

from django.db import migrations

from sprawl import outbox


def _create_table(_: object, editor: Any) -> None:
    # A project can have further databases, which the outbox does not support.
    if editor.connection.vendor in ("postgresql", "sqlite"):
        outbox.create_table(editor.connection)


class Migration(migrations.Migration):
    """Runs on each database that the project's routers allow."""

    operations = (migrations.RunPython(_create_table, migrations.RunPython.noop),)
