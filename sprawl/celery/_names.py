"""Derive topic and subscription names from the names of queues and exchanges."""

import hashlib
import re
from functools import lru_cache
from typing import Final

# A dot is kept only where it separates two non-empty tokens.
_INVALID: Final = re.compile(rb"[^A-Za-z0-9_.-]|\A\.|\.(?=\.|\Z)")
# Leaves room for the namespace, the kind of topic and a suffix.
_LENGTH_MAX: Final = 160
_DIGEST_LENGTH: Final = 16


@lru_cache(maxsize=1024)
def escape(name: str) -> str:
    """Return a valid topic name that no other ``name`` maps to."""
    text = _INVALID.sub(lambda match: b"~%02x" % match[0][0], name.encode()).decode()
    if len(text) > _LENGTH_MAX:
        return f"{text[: _LENGTH_MAX - _DIGEST_LENGTH - 2]}~~{digest(name)}"
    return text or "~default"


def qualify(namespace: str, kind: str, name: str) -> str:
    """Return the topic or subscription of this kind for a queue or an exchange."""
    return f"{namespace}.{kind}.{escape(name)}"


def digest(*parts: str) -> str:
    """Return a short hash of ``parts`` that is the same in every process."""
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:_DIGEST_LENGTH]
