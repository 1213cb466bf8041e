"""Check the manual's links and index, and that the generated tables are complete."""

import json
import re
import uuid

import msgspec
import pytest

from sprawl.configs.topic import TOPIC_SETTINGS
from sprawl.edge.schemas.requests import SubscriptionConfig, TopicConfig
from tests.support.programs.shell import ROOT

PAGES = sorted(
    page
    for pattern in ("*.md", "docs/**/*.md", "*/README.md", "clients/*/README.md")
    for page in ROOT.glob(pattern)
    if not page.parent.name.startswith(".")
)
SOURCES = (
    "sprawl/**/*.py",
    "sprawl/console/static/[!v]*/*.js",
    "sprawl/console/static/views/**/*.js",
    "native/*/src/**/*.rs",
    "native/src/**/*.rs",
    "deploy/**/*.*",
    "scripts/*.*",
    "clients/*/README.md",
)


def _exists(page, anchor):
    if not page.exists() or not anchor:
        return page.exists()
    prose = re.sub(r"(?ms)^```.*?^```", "", page.read_text())
    headings = re.findall(r"^#+ (.+)", prose, re.MULTILINE)
    return anchor in {re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-") for text in headings}


def _first_columns(page, heading):
    """Return the first two cells of each row of the table under a heading, without backticks."""
    section = (ROOT / page).read_text().split(f"## {heading}\n")[1].split("\n## ")[0]
    rows = re.findall(r"^\| `(\S+)` \|([^|]*)\|", section, re.MULTILINE)
    return {name: value.strip(" `") for name, value in rows}


def _field_names(struct):
    return {field.encode_name for field in msgspec.structs.fields(struct)}


def test_links_resolve():
    broken = [
        f"{page.relative_to(ROOT)}: {path}#{anchor}"
        for page in PAGES
        for path, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#?([^)]*)\)", page.read_text())
        if not _exists(page.parent / path if path else page, anchor)
    ]
    assert broken == []


def test_pages_named_in_source_files_exist():
    broken = [
        f"{source.relative_to(ROOT)}: {path}#{anchor}"
        for pattern in SOURCES
        for source in ROOT.glob(pattern)
        if source.is_file()
        for path, anchor in re.findall(
            r"\b(docs/[\w/-]+\.md)#?([\w-]*)", source.read_text(errors="replace")
        )
        if not _exists(ROOT / path, anchor)
    ]
    assert broken == []


def test_index_lists_every_page():
    docs = ROOT / "docs"
    listed = set(re.findall(r"\]\(([^)#]+)", (docs / "README.md").read_text()))
    pages = {
        str(page.relative_to(docs)) for page in [*docs.glob("*.md"), *docs.glob("reference/*")]
    }
    assert pages - listed == {"README.md"}


def test_changelog_lists_every_release():
    listed = re.findall(r"\(docs/changelog/([^)]+)", (ROOT / "CHANGELOG.md").read_text())
    assert set(listed) == {page.name for page in (ROOT / "docs/changelog").glob("*.md")}


def test_topic_settings_table_has_every_field_and_its_default(http):
    documented = _first_columns("docs/reference/topics.md", "Settings")
    nested = {one.name for one in TOPIC_SETTINGS if one.parent == "retention"}
    # The API accepts `replicas`, but it has no effect.
    assert documented.keys() == _field_names(TopicConfig) - {"retention", "replicas"} | nested

    config = http.put(f"/v1/topics/defaults-{uuid.uuid4().hex}", json={}).json()["config"]
    # The response omits some settings while they have their defaults.
    config = {one.name: one.read(config, one.default) for one in TOPIC_SETTINGS}
    defaults = {name: value for name, value in documented.items() if value}
    assert defaults == {name: json.dumps(config[name]).strip('"') for name in defaults}


def test_subscription_options_table_has_every_field():
    documented = _first_columns("docs/reference/subscriptions.md", "Options")
    assert {name.partition(".")[0] for name in documented} == _field_names(SubscriptionConfig)


@pytest.mark.parametrize(
    ("heading", "modules"),
    [
        ("Subscriptions", ["rules", "service"]),
        ("Topics", ["topic_rules"]),
        ("Consumer groups", ["group_rules"]),
    ],
)
def test_every_diagnosis_code_is_described_by_its_rule(heading, modules):
    source = "".join((ROOT / f"sprawl/broker/diagnosis/{name}.py").read_text() for name in modules)
    reported = re.findall(r'(?:finding\(|Diagnosis\(|code(?:, \w+)* =)\s*"(\w+)"', source)
    reported += re.findall(r'finding\(\s*"\w+" if .+ else "(\w+)"', source)
    assert _first_columns("docs/reference/problem-codes.md", heading).keys() == set(reported)


def test_producer_headers_have_the_documented_results(http):
    path = f"/v1/topics/producer-{uuid.uuid4().hex}/messages"

    def publish(sequence, epoch=1):
        headers = {"Producer-Id": "7", "Producer-Epoch": str(epoch), "Producer-Seq": str(sequence)}
        body = http.post(path, content="x", headers=headers).json()
        return body.get("code") or (body["offset"], body.get("duplicate", False))

    assert [publish(sequence) for sequence in range(6)] == [(n, False) for n in range(6)]
    assert publish(1) == (1, True)
    assert publish(0) == "sequence_too_old"
    assert publish(7) == "sequence_gap"
    assert publish(6, epoch=0) == "producer_fenced"
    assert publish(0, epoch=2) == (6, False)
