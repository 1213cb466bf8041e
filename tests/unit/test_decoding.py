"""Threads can be the first to decode a type at the same time."""

import ast
import builtins
import re
import subprocess
import sys
from pathlib import Path

import pytest

import sprawl

pytestmark = pytest.mark.medium

# Evaluating the annotation switches threads while the type information is incomplete.
RACE = """
import time
from concurrent.futures import ThreadPoolExecutor
import msgspec
from sprawl.util.decoding import prepared

class Inner(msgspec.Struct):
    value: "time.sleep(0.2) or int"

class Outer(msgspec.Struct):
    inner: Inner

def decode(_):
    return msgspec.convert({"inner": {"value": 1}}, prepared(Outer)).inner.value

print(sum(ThreadPoolExecutor(4).map(decode, range(4))))
"""


def unprepared_types(source):
    """Yield the type arguments of msgspec calls that are neither prepared nor built in."""
    if "msgspec" not in source or not re.search(r"\btype=|convert\(", source):
        return
    is_imported = re.search(r"from msgspec import .*\bconvert\b", source)
    converters = {"msgspec.convert", "convert"} if is_imported else {"msgspec.convert"}
    for call in ast.walk(ast.parse(source)):
        if not isinstance(call, ast.Call):
            continue
        name = ast.unparse(call.func)
        if name in converters or name.endswith(("json.decode", "msgpack.decode")):
            for kind in call.args[1:] + [one.value for one in call.keywords if one.arg == "type"]:
                names = {one.id for one in ast.walk(kind) if isinstance(one, ast.Name)}
                if "prepared" not in names and not names <= vars(builtins).keys():
                    yield kind


def test_concurrent_first_use_does_not_crash():
    assert subprocess.check_output([sys.executable, "-c", RACE], timeout=60) == b"4\n"


def test_every_decoded_type_is_prepared():
    assert list(unprepared_types("msgspec.json.decode(data, type=list[Page])"))
    assert not [
        f"{path}:{kind.lineno}"
        for path in Path(sprawl.__file__).parent.rglob("*.py")
        for kind in unprepared_types(path.read_text())
    ]
