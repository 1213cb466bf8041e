"""Every node variant has a documented reason, and every profile names existing constants."""

import re
from importlib import import_module
from pathlib import Path

from tests.support.nodes.variants import PROGRAMS
from tests.support.nodes.variants.timers import PROFILES

TESTING_PAGE = Path(__file__).resolve().parents[2] / "docs/contributing/testing.md"


def test_the_testing_page_says_what_each_variant_alone_can_test():
    section = TESTING_PAGE.read_text().partition("## Node variants\n")[2].partition("\n## ")[0]
    first_cells = re.findall(r"^\| (`.+?) \|", section, re.MULTILINE)
    documented = {name for cell in first_cells for name in re.findall(r"`(.+?)`", cell)}
    # A program such as "spread-fast-step-down" is a variant with a profile.
    with_profiles = {f"{name}-{profile}" for name in documented for profile in PROFILES}
    # One test registers "operation-route" itself.
    variants = PROGRAMS.keys() - {"sprawl", *PROFILES, *with_profiles} | {"operation-route"}
    assert documented == variants


def test_the_constants_of_the_profiles_exist():
    for path in (path for profile in PROFILES.values() for path in profile):
        module, _, name = path.rpartition(".")
        assert hasattr(import_module(f"sprawl.{module}"), name), path
