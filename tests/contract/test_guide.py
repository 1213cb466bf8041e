"""Run the examples of the README and of every guide page against real nodes."""

import re
import shutil
import subprocess
from contextlib import closing

import pytest

from tests.support.cloud.servers import minio
from tests.support.programs.shell import ROOT, blocks_of
from tests.support.programs.transcript import Command, File, Session, match_output, parse_steps

pytestmark = [pytest.mark.needs("curl"), pytest.mark.timeout(600)]

_INDEX = (ROOT / "docs/README.md").read_text().split("## Reference")[0]
GUIDE = ["README.md", *sorted({f"docs/{page}" for page in re.findall(r"\((\S+\.md)", _INDEX)})]
SHORT = {"README.md", "docs/tutorial.md", "docs/http.md"}
NEEDS = {"docs/kafka.md": ["kcat"], "docs/clustering.md": ["openssl"]}
WITH_OWN_TEST = {
    "docs/mirror.md",
    "docs/monitoring.md",
    "docs/production.md",
    "docs/reference/tasks.md",  # In tests/clients/test_javascript_tasks.py.
    "docs/tiers.md",
}


def read(page):
    # tests/clients/test_web_apps.py runs the JavaScript section, with the packed client.
    return (ROOT / page).read_text().split("\n## JavaScript\n")[0]


@pytest.fixture
def session(tmp_path):
    with closing(Session(tmp_path)) as session:
        yield session


def follow(session, markdown):
    """Perform a page's steps, on a default node unless the page starts its own."""
    steps = list(parse_steps(markdown))
    if not any(isinstance(step, Command) and step.starts_node for step in steps):
        steps.insert(0, Command("sprawl"))
    for step in steps:
        session.perform(step)


@pytest.mark.parametrize(
    "page",
    [
        pytest.param(
            page,
            marks=[pytest.mark.needs(*NEEDS.get(page, []))]
            + ([] if page in SHORT else [pytest.mark.long]),
        )
        for page in GUIDE
        if page not in WITH_OWN_TEST and "```console" in read(page)
    ],
)
def test_page_prints_the_documented_output(session, page):
    follow(session, read(page))


@pytest.mark.medium
def test_steps_page(session):
    follow(session, read("docs/reference/steps-api.md"))


@pytest.mark.long
@pytest.mark.needs("minio", "duckdb")
def test_tiers_page_on_minio(session, tmp_path):
    with minio(tmp_path / "minio") as store:
        page = read("docs/tiers.md").replace("http://localhost:9000", store.url)
        page = page.replace("=ACCESS_KEY", f"={store.access_key}")
        follow(session, page.replace("=SECRET_KEY", f"={store.secret_key}"))


@pytest.mark.long
@pytest.mark.needs("promtool")
def test_monitoring_page_and_its_prometheus_file(session):
    follow(session, read("docs/monitoring.md"))
    folder = session.workspace.directory
    shutil.copy(ROOT / "deploy/monitoring/alerts.yml", folder)
    check = ["promtool", "check", "config", "prometheus.yml"]
    subprocess.run(check, cwd=folder, check=True)


@pytest.mark.long
@pytest.mark.needs("kcat")
def test_own_certificate_and_kafka_properties(session):
    (script,) = blocks_of(read("docs/security.md"), "sh")
    create_token, start_node = script.splitlines()
    (properties,) = blocks_of(read("docs/kafka.md"), "properties")
    kcat = "kcat -F kcat.conf -b localhost:9092 -t orders"
    for step in (
        Command("sprawlctl secure init issued --hosts 127.0.0.1 --name localhost"),
        Command("cp issued/node1/tls.crt fullchain.pem && cp issued/node1/tls.key key.pem"),
        Command("cp issued/ca.crt ."),
        Command(create_token),
        Command(f"{start_node} -kafkaPort=9092"),
        File("kcat.conf", properties),
        Command('sed -i.old "s/=TOKEN/=$(cat admin.token)/" kcat.conf'),
        Command(f"echo paid | {kcat} -P"),
        Command(f"{kcat} -C -e -q", "paid"),
    ):
        session.perform(step)


@pytest.mark.parametrize("page", GUIDE)
def test_every_program_is_saved_and_run(page):
    markdown = (ROOT / page).read_text()
    steps = list(parse_steps(markdown))
    commands = " ".join(step.line for step in steps if isinstance(step, Command))
    # A worker or an import runs a module, and Django runs those in its project's package.
    commands = re.sub(r"(\w+):app\b|'import (\w+)'", r"\1\2.py", commands)
    packages = tuple(f"{name}/" for name in re.findall(r"startproject (\w+)", commands))
    files = [step for step in steps if isinstance(step, File)]
    run = {one.text for one in files if one.name in commands or one.name.startswith(packages)}
    assert {*blocks_of(markdown, "python"), *blocks_of(markdown, "js")} <= run


@pytest.mark.parametrize(
    ("documented", "printed", "matches"),
    [
        ("a  …  c\n", "a b c\n", True),
        ("a\n…\nb\n", "a\nb\n", True),
        ("a\n…\nb\n", "a\n1\n2\nb\n", True),
        ("a…b\n", "a\nb\n", False),
        ("a\n", "a\nb\n", False),
        ("a.c\n", "abc\n", False),
    ],
)
def test_notation_of_documented_output(documented, printed, matches):
    assert (match_output(documented, printed) is not None) is matches
