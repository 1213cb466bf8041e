"""Django's command line for the example."""

import shop  # noqa: F401 - selects the settings
from django.core.management import execute_from_command_line

if __name__ == "__main__":
    execute_from_command_line()
