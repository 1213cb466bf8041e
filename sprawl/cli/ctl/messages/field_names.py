"""Match the name given to ``--key-field`` with a CSV column or a JSON field."""

from collections.abc import Collection


def match_field(wanted: str, names: Collection[str]) -> str | None:
    """Return ``wanted`` if it is in ``names``, or else the only name that differs in letter case.

    >>> match_field("id", ["ID"]), match_field("id", ["ID", "id"]), match_field("id", ["ID", "Id"])
    ('ID', 'id', None)
    """
    if wanted in names:
        return wanted
    folded = wanted.strip().casefold()
    similar = [name for name in names if name.casefold() == folded]
    return similar[0] if len(similar) == 1 else None
