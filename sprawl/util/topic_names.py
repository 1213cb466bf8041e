"""The form of a topic name, for the node and for code that stores one without asking a node."""

import re
from typing import Final

TOPIC_NAME_REGEX: Final = re.compile(r"[A-Za-z0-9_~-]+(?:\.[A-Za-z0-9_~-]+)*", re.ASCII)
