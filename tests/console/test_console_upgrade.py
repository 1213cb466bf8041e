"""The overview shows each node's version and level through an upgrade."""

from contextlib import closing

import pytest

import sprawl
from sprawl.common.features import BASE_FEATURE_LEVEL, SUPPORTED_FEATURE_LEVEL
from tests.compat.builds import release, with_release
from tests.compat.versions import PREVIOUS
from tests.support.api.upgrades import finalize
from tests.support.nodes.cluster import Nodes
from tests.support.nodes.sharded import until_settled

__all__ = ["release"]

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1_800),
    pytest.mark.needs("chromium", "chromedriver", "selenium", "older-revision"),
]


def expect_nodes(page, *rows):
    def shown():
        columns = (page.texts(f"td[data-label={label}]") for label in ("Version", "Level"))
        return tuple(zip(*columns, strict=False))

    page.wait(lambda: shown() == rows)


@with_release(PREVIOUS)
def test_overview_follows_an_upgrade_until_it_is_finalized(page, release, tmp_path):
    level = str(BASE_FEATURE_LEVEL)
    old, new = (PREVIOUS, level), (sprawl.__version__, level)

    def upgrade(*upgraded):
        for node in upgraded:
            assert node.stop() == 0
            node.root = current
            node.start()
            until_settled(nodes.all)

    with closing(Nodes(tmp_path)) as nodes:
        for number in range(3):
            node = nodes.make(f"n{number}", *nodes.all[:1])
            current, node.root = node.root, release
            node.spawn()
        until_settled(nodes.all)
        first, *others = nodes.all

        upgrade(first)
        page.open(first)
        expect_nodes(page, new, old, old)
        page.expect("An upgrade is in progress", ".notice")
        assert "sprawlctl cluster upgrade" not in page.text()

        upgrade(*others)
        expect_nodes(page, new, new, new)
        page.expect(
            f"level {level}. To enable the new features, run sprawlctl cluster upgrade.", ".notice"
        )

        finalize(first)
        expect_nodes(page, *[(sprawl.__version__, str(SUPPORTED_FEATURE_LEVEL))] * 3)
        assert "upgrade" not in " ".join(page.texts(".notice"))
