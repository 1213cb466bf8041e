"""Report progress in a resource's status and in events. Unchanged state causes no write."""

import logging
from datetime import UTC, datetime
from typing import Final, NamedTuple

from sprawl.operator.kube import Kube
from sprawl.operator.model import MANAGER, Json

_log: Final = logging.getLogger("sprawl.operator")
_MESSAGE_LENGTH_MAX: Final = 1_000


class Condition(NamedTuple):
    """A status condition. ``is_warning`` selects the type of the event that announces it."""

    type: str
    holds: bool
    reason: str
    message: str
    is_warning: bool = False


def timestamp() -> str:
    """Return the current time in the format of the Kubernetes API."""
    return datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


async def report(kube: Kube, resource: Json, *conditions: Condition, **fields: object) -> None:
    """Update the status, then emit an event if the first condition changed. None clears a field."""
    old, generation = resource.get("status", {}), resource["metadata"]["generation"]
    previous = {entry["type"]: entry for entry in old.get("conditions", [])}
    current = dict(previous)
    for condition in conditions:
        before = previous.get(condition.type, {})
        is_same = before.get("status") == str(condition.holds)
        current[condition.type] = {
            "type": condition.type,
            "status": str(condition.holds),
            "reason": condition.reason,
            "message": condition.message[:_MESSAGE_LENGTH_MAX],
            "observedGeneration": generation,
            "lastTransitionTime": before["lastTransitionTime"] if is_same else timestamp(),
        }
    status = fields | {"observedGeneration": generation, "conditions": list(current.values())}
    if any(old.get(key) != value for key, value in status.items()):
        await kube.update(resource, {"status": status})
    first = conditions[0]
    if previous.get(first.type, {}).get("message") != current[first.type]["message"]:
        await emit_event(kube, resource, first.reason, first.message, is_warning=first.is_warning)


async def emit_event(
    kube: Kube, resource: Json, reason: str, message: str, *, is_warning: bool = False
) -> None:
    """Log a message and attach it to the resource for ``kubectl describe``."""
    subject = {key: resource["metadata"][key] for key in ("name", "namespace", "uid")}
    level = logging.WARNING if is_warning else logging.INFO
    name = f"{resource['kind']} {subject['namespace']}/{subject['name']}"
    _log.log(level, "%s: %s: %r", name, reason, message)
    event = {
        "metadata": {"generateName": "sprawl-"},
        "involvedObject": subject | {key: resource[key] for key in ("apiVersion", "kind")},
        "type": "Warning" if is_warning else "Normal",
        "reason": reason,
        "message": message[:_MESSAGE_LENGTH_MAX],
        "source": {"component": MANAGER},
        "firstTimestamp": timestamp(),
        "lastTimestamp": timestamp(),
    }
    await kube.create("Event", event)
