"""Restate byte counts and durations in the units that the options accept."""

from sprawl.util.units import format_bytes, format_seconds


def describe_quantity(field: str, value: object) -> str | None:
    """Return ``value`` with a larger unit, or None if there is none for this field.

    >>> describe_quantity("retention_age_s", 90_000), describe_quantity("backlog_bytes", 1_536)
    ('1d1h', '1.5KiB')
    """
    if not isinstance(value, int | float):
        return None
    return with_unit(field, value) if value >= (1_024 if _is_size(field) else 60) else None


def with_unit(field: str, value: object) -> str | None:
    """Return a size or a duration with its unit, or None if the field is neither.

    >>> with_unit("retention_age_s", 7), with_unit("retention_bytes", 10)
    ('7s', '10 bytes')
    """
    if not isinstance(value, int | float) or "_per_" in field:
        return None
    if _is_size(field):
        return format_bytes(value)
    return format_seconds(value) if field.endswith("_s") else None


def _is_size(field: str) -> bool:
    return "bytes" in field.rpartition(".")[2].split("_")
