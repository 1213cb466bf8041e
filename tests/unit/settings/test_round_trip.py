"""The output of ``-printConfig``, loaded as a settings file, configures the same node."""

import re
from pathlib import Path

import pytest

import sprawl
from sprawl.errors import SettingsError
from sprawl.settings import TABLE, Settings, load, parse_flags
from sprawl.settings.show import UNSET_DIFFERS, config_lines

TEXTS = ["a b", 'a"b\\c', "# é 日本 😀", "\"'quoted'\"", "'\"quoted\"'", "007", "true"]
NUMBERS = ["0.25", "1", "25", "99.5", "1e-7", "6000", "1e22"]
SAMPLES = {
    "text": TEXTS,
    "label": TEXTS,
    "path": [*TEXTS, "~/data", "/"],
    "identity": ["node-1:a.b", "12"],
    "address": ["[::1]", "fe80::1%eth0", "example.com"],
    "endpoint": ["::1", "[::1]:9092", "example.com:1"],
    "integer": ["2", "0x10"],
    "size": ["71GiB", "1.5 GB"],
    "bandwidth": ["10MiB/s"],
    "number": NUMBERS,
    "percentage": [*NUMBERS, "50%"],
    "boolean": ["on", "off"],
    "duration": ["1ns", "1500ms", "1.000000001s", "7d"],
    "choice": [],
    "seeds": ["a, b:1\n::1"],
    "networks": ["10.0.0.0/8, ::1"],
    "hosts": ["10.0.0.0/8, example.com"],
    "list": ["A://:1", "A://:1, B://[::1]:2"],
    "domains": ["*", "a.example.com, *.example.org"],
    "origins": ["*", "https://Bücher.example:443, http://[::1]:80"],
}
PROPERTIES = [name for name, value in vars(Settings).items() if isinstance(value, property)]


def behaviour(settings):
    values = {name: getattr(settings, name) for name in [*TABLE, *PROPERTIES] if name != "settings"}
    return values, {name for name in UNSET_DIFFERS if settings.is_given(name)}


def reloaded(settings):
    printed = "\n".join(config_lines(settings)).encode()
    return load(parse_flags(["-settings=printed.toml"]), {}, lambda _: printed).settings


def test_defaults_round_trip():
    again = reloaded(Settings())
    assert behaviour(again) == behaviour(Settings())
    assert again.disk_max_size == 0


@pytest.mark.parametrize("name", [n for n, r in TABLE.items() if not r.secret and n != "settings"])
def test_every_setting_round_trips(name):
    row, accepted = TABLE[name], 0
    bounds = [str(int(bound)) for bound in (row.low, row.high) if bound is not None]
    default = [str(row.default)] if row.default not in ("", ()) else []
    for text in [*SAMPLES[row.kind], *row.choices, *bounds, *default]:
        try:
            settings = load(parse_flags([]), {row.variables[0]: text}).settings
        except SettingsError:
            continue  # The sample is out of this setting's range.
        accepted += 1
        assert behaviour(reloaded(settings)) == behaviour(settings), text
    assert accepted


def test_every_setting_that_the_node_tests_for_presence_is_listed():
    source = "".join(path.read_text() for path in Path(sprawl.__file__).parent.rglob("*.py"))
    assert set(re.findall(r'\.is_given\("(\w+)"\)', source)) == UNSET_DIFFERS
