"""Parse the subset of Docker Compose that this project uses: anchors and variable defaults."""

import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import yaml

_VARIABLE: Final = re.compile(r"\$\{(\w+):-([^}]*)\}")


class Compose:
    """A parsed Compose file."""

    def __init__(self, path: Path) -> None:
        self.document: Final[dict[str, Any]] = yaml.safe_load(path.read_text())

    @property
    def services(self) -> dict[str, dict[str, Any]]:
        """Service definitions by name."""
        found: dict[str, dict[str, Any]] = self.document["services"]
        return found

    def environment(self, service: str, given: Mapping[str, str] | None = None) -> dict[str, str]:
        """Return a service's environment, interpolating the host variables in ``given``."""
        known = given or {}

        def value(match: re.Match[str]) -> str:
            return known.get(match[1]) or match[2]

        found = self.services[service].get("environment", {})
        return {name: _VARIABLE.sub(value, text) for name, text in found.items()}
