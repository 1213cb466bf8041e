"""Recognize credentials in text that was meant to hold something else, such as a user name."""

import re
from typing import Final

TOKEN_PREFIX: Final = "sprawl_"  # noqa: S105 # lets secret scanners recognize tokens
# Tokens are stored with a fast hash, which would not protect a short one.
TOKEN: Final = re.compile(rf"{TOKEN_PREFIX}[A-Za-z0-9_-]{{43,}}")

# A metric name has the same prefix, but no capital letter. A token may have been truncated.
_CREDENTIAL: Final = re.compile(
    rf"{TOKEN_PREFIX}(?=[\w-]{{0,42}}[A-Z])[\w-]{{20,}}|(?<![\w-])eyJ[\w-]{{8,}}\.[\w.-]{{8,}}",
    re.ASCII,
)


def redact(text: str) -> str:
    """Replace everything that is shaped like a token or a JWT."""
    return _CREDENTIAL.sub("***", text) if TOKEN_PREFIX in text or "eyJ" in text else text
