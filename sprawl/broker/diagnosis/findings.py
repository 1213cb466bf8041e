"""Build the findings of the rules for subscriptions and for consumer groups.

``scripts/reference.py`` lists a rule's codes in the manual, from the sentences in its docstring that
start with "Report".
"""

from sprawl.broker.operations.requests.monitoring import Diagnosis


def finding(code: str, detail: str, action: str, *, warns: bool) -> Diagnosis:
    """Return a diagnosis with the severity ``warning`` or ``info``."""
    return Diagnosis(code, "warning" if warns else "info", detail, action)


def format_messages(count: int) -> str:
    """Format a number of messages."""
    return "1 message" if count == 1 else f"{count:,} messages"


def format_duration(seconds: float) -> str:
    """Round a duration to one unit."""
    for unit, size in (("days", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{max(seconds, 0):.0f} s"
