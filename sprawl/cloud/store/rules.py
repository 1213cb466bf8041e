"""The bucket settings that delete, archive or lock objects without Sprawl's knowledge."""

from collections.abc import Iterator
from typing import Literal
from xml.etree import ElementTree as ET

from msgspec import Struct

# Glacier Instant Retrieval and the infrequent-access classes serve a GET at once.
ARCHIVE_CLASSES = frozenset({"GLACIER", "DEEP_ARCHIVE"})
# No current object of Sprawl's meets these, because it sets no custom time.
_GOOGLE_UNMET_CONDITIONS = frozenset(
    {"DaysSinceNoncurrentTime", "NoncurrentTimeBefore", "DaysSinceCustomTime", "CustomTimeBefore"}
)


class BucketRule(Struct, frozen=True):
    """One action on the current objects under ``prefix``. ``when`` is a phrase for messages."""

    action: Literal["expire", "archive", "lock"]
    when: str
    name: str = ""
    prefix: str = ""


def parse_lifecycle(document: bytes) -> Iterator[BucketRule]:
    """Yield the enabled expirations and archive transitions of a ``LifecycleConfiguration``."""
    for rule in _parse(document).iterfind("{*}Rule"):
        yield from _parse_google_rule(rule)
        # Sprawl's objects have no tags.
        if rule.findtext("{*}Status") != "Enabled" or rule.findtext(".//{*}Tag/{*}Key"):
            continue
        name, prefix = rule.findtext("{*}ID") or "", rule.findtext(".//{*}Prefix") or ""
        for expiration in rule.iterfind("{*}Expiration"):
            # Without a time, the action only removes delete markers.
            if when := _describe_time(expiration):
                yield BucketRule("expire", when, name, prefix)
        for transition in rule.iterfind("{*}Transition"):
            if (target := transition.findtext("{*}StorageClass")) in ARCHIVE_CLASSES:
                when = f"to {target} {_describe_time(transition)}".strip()
                yield BucketRule("archive", when, name, prefix)


def parse_object_lock(document: bytes) -> Iterator[BucketRule]:
    """Yield the default retention of an ``ObjectLockConfiguration``, if it has one."""
    for retention in _parse(document).iterfind("{*}Rule/{*}DefaultRetention"):
        for unit in ("Days", "Years"):
            if count := retention.findtext(f"{{*}}{unit}"):
                yield BucketRule("lock", f"for {_format_count(count, unit.lower())}")


def _parse_google_rule(rule: ET.Element) -> Iterator[BucketRule]:
    """Yield a deletion in Google Cloud Storage's format, once for each of its prefixes.

    Its archive class serves a GET at once, so no other action is harmful.
    """
    if rule.find("{*}Action/{*}Delete") is None:
        return
    conditions: dict[str, list[str]] = {}
    for one in rule.iterfind("{*}Condition/*"):
        values = filter(None, map(str.strip, one.itertext()))
        conditions.setdefault(one.tag.rpartition("}")[2], []).extend(values)
    first = {name: values[0].lower() for name, values in conditions.items() if values}
    is_noncurrent = first.get("IsLive") == "false" or first.get("NumberOfNewerVersions", "0") != "0"
    if is_noncurrent or not _GOOGLE_UNMET_CONDITIONS.isdisjoint(first):
        return
    when = [f"after {_format_count(first['Age'], 'days')}"] if "Age" in first else []
    if "CreatedBefore" in first:
        when.append(f"if created before {first['CreatedBefore'][:10]}")
    if not first.keys() <= {"Age", "CreatedBefore", "IsLive", "MatchesPrefix"}:
        when.append("if its other conditions match")
    for prefix in conditions.get("MatchesPrefix") or [""]:
        yield BucketRule("expire", " ".join(when) or "at once", prefix=prefix)


def _parse(document: bytes) -> ET.Element:
    return ET.fromstring(document)  # noqa: S314 # The size is limited, and expat bounds entities.


def _describe_time(action: ET.Element) -> str:
    if days := action.findtext("{*}Days"):
        return f"after {_format_count(days, 'days')}"
    date = action.findtext("{*}Date")
    return f"from {date[:10]} on" if date else ""


def _format_count(count: str, plural: str) -> str:
    return f"1 {plural[:-1]}" if count == "1" else f"{count[:10]} {plural}"
