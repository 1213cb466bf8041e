"""Build both distributions and install them outside the checkout.

pip runs with ``--no-index``. Each environment gets its dependencies as links to the installed ones.
"""

import ast
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
import uuid
import venv
import zipfile
from importlib import metadata

import pytest

import sprawl
from sprawl import _native, limits
from sprawl.client.codec import CODECS
from sprawl.client.sync import Client
from sprawl.testing import Node
from tests.support.programs.shell import ROOT

SOURCE = ROOT / "sprawl"
PYPROJECT = tomllib.loads((ROOT / "clients/python/pyproject.toml").read_text())
DEPENDENCIES = [re.match(r"[\w-]+", line)[0] for line in PYPROJECT["project"]["dependencies"]]
DEPENDENCIES += ["markdown-it-py", "mdurl", "pygments"]  # Those of rich.
EVERYTHING = [one.name for one in metadata.distributions() if not one.name.startswith("sprawl")]

NODE_COMMANDS = [
    "backup create copy",
    "backup verify copy",
    "backup restore copy --path data",
    "tier accept-empty-bucket --path data",
    "tier verify",
    "tier restore --path data",
    "tier query SELECT",
    *(
        f"mirror {command} --source localhost:9092"
        for command in ("plan", "run", "status", "verify", "promote orders", "copy-back orders")
    ),
]
CRYPTOGRAPHY_COMMANDS = [
    *(f"key {command} billing" for command in ("generate", "rotate", "show")),
    "secure init cluster --hosts localhost",
    "secure add-node cluster --host localhost",
    "secure remove-node cluster --node-id node-1",
    "secure renew cluster",
    "pub orders paid --encrypt-to billing.pub",
]

ROUND_TRIP = """
import sys
import sprawl
from sprawl.client import backend
from sprawl.client.sync import Client

url, topic = sys.argv[1:]
with Client(url) as client:
    with client.producer(compression="gzip") as producer:
        for n in range(100):
            producer.publish(topic, json=n, key="k", headers={"h": "v"})
    reader = client.read(topic, follow=False)
    assert next(reader).headers == {"h": "v"}
    rest = client.read(topic, from_="cursor:" + reader.cursor, follow=False)
    assert [message.json() for message in rest] == list(range(1, 100))
    worker = client.worker(topic, lambda message: worker.stop(), topics=[topic])
    worker.run()
    assert client.subscriptions().get(topic).backlog == 99
print(sprawl.__version__, "native" if backend.IS_NATIVE else "pure")
"""


def run(*command, cwd, stdin="", **variables):
    inherited = {k: v for k, v in os.environ.items() if not k.startswith(("PYTHON", "GIT_"))}
    result = subprocess.run(
        command,
        cwd=cwd,
        input=stdin,
        env=inherited | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout.strip()


class Environment:
    """A virtual environment that contains only the named distributions."""

    def __init__(self, path, distributions):
        venv.create(path, symlinks=True)
        self.path = path
        (self.site,) = path.glob("lib/*/site-packages")
        for found in map(metadata.distribution, distributions):
            # An egg-info directory lists the files of the source tree, and not itself.
            names = {file.parts[0] for file in found.files} | {found._path.name}
            for name in names - {"..", "__pycache__"}:
                if found.locate_file(name).exists() and not (self.site / name).exists():
                    (self.site / name).symlink_to(found.locate_file(name))

    def python(self, *arguments, **variables):
        return run(self.path / "bin/python", *arguments, cwd=self.path, **variables)

    def run_script(self, name, *arguments, **variables):
        return run(self.path / "bin" / name, *arguments, cwd=self.path, **variables)

    def pip(self, *arguments):
        command = [sys.executable, "-m", "pip", "--python", self.path / "bin/python", *arguments]
        run(*command, cwd=self.path, PIP_NO_INDEX="1", PIP_DISABLE_PIP_VERSION_CHECK="1")

    def round_trip(self, node, **variables):
        """Use the client, and return whether it was "native" or "pure"."""
        output = self.python("-c", ROUND_TRIP, node.url, f"wheel-{uuid.uuid4().hex}", **variables)
        return output.removeprefix(f"{sprawl.__version__} ")


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    """Copy the build's inputs, so that building leaves nothing in the checkout."""
    copy = tmp_path_factory.mktemp("source")
    ignored = shutil.ignore_patterns("__pycache__", "*.so", "*.egg-info", "build", "dist", "target")
    for path in ROOT.iterdir():
        if path.name in {"clients", "native", "sprawl"}:
            shutil.copytree(path, copy / path.name, ignore=ignored)
        elif path.is_file() and path.name != ".git":
            shutil.copy(path, copy)
    return copy


def build(project, **variables):
    """Build the sdist, and the wheel from the sdist."""
    run(sys.executable, "-m", "build", "--no-isolation", "-x", cwd=project, **variables)
    (wheel,) = project.glob("dist/*.whl")
    return wheel


@pytest.fixture(scope="module")
def client_wheel(source):
    return build(source / "clients/python", PATH="")  # No compiler is available.


@pytest.fixture(scope="module")
def node_wheel(source):
    return build(source, SPRAWL_NATIVE_PREBUILT=_native.__file__, CFLAGS="-O0")


@pytest.fixture(scope="module")
def client_only(tmp_path_factory, client_wheel):
    environment = Environment(tmp_path_factory.mktemp("client"), DEPENDENCIES)
    environment.pip("install", client_wheel)
    return environment


def test_client_works_alone_in_under_30_mb(node, client_wheel, client_only):
    assert client_wheel.name == f"sprawl_client-{sprawl.__version__}-py3-none-any.whl"
    run(sys.executable, "scripts/wheel_contents.py", client_wheel, cwd=ROOT)
    assert client_only.round_trip(node) == "pure"
    tree = client_only.site.walk(follow_symlinks=True)
    assert sum((top / n).stat().st_size for top, _, names in tree for n in names) < 30_000_000

    with pytest.raises(AssertionError, match="needs the package sprawl-node"):
        client_only.python("-c", "from sprawl.testing import Node; Node('data')")

    # It reads every codec, although cramjam is not installed.
    topic = f"wheel-{uuid.uuid4().hex}"
    with Client(node.url) as client:
        for codec in CODECS:
            with client.producer(compression=codec) as producer:
                producer.publish(topic, f"{codec} " * 100)
    program = f"""
from sprawl.client.sync import Client, SprawlError
with Client({node.url!r}) as client:
    print(*(m.text.split()[-1] for m in client.read({topic!r}, follow=False)))
    try:
        client.producer(compression="lz4")
    except SprawlError as error:
        print(error)
"""
    read, error = client_only.python("-c", program).splitlines()
    assert read.split() == list(CODECS)
    assert "pip install cramjam" in error


def imports_of(path):
    """Yield the absolute name of everything that a module imports, also inside functions."""
    for statement in ast.walk(ast.parse(path.read_text())):
        if isinstance(statement, ast.Import | ast.ImportFrom):
            prefix = f"{statement.module}." if isinstance(statement, ast.ImportFrom) else ""
            yield from (prefix + alias.name for alias in statement.names)


@pytest.mark.medium
def test_client_imports_only_what_its_wheel_provides():
    """Check the source, because running the client does not reach every lazy import."""
    files = {
        path for pattern in PYPROJECT["tool"]["sprawl"]["files"] for path in SOURCE.glob(pattern)
    }
    allowed = {*sys.stdlib_module_names, *(name.replace("-", "_") for name in DEPENDENCIES)}
    allowed |= {"cryptography", "opentelemetry"}
    others = {}
    for path in files:
        module = str(path.relative_to(SOURCE).with_suffix(""))
        # These import the frameworks and drivers that their users have, or the node for fixtures.
        if module.startswith(("celery", "outbox", "tasks/django", "testing", "py")):
            continue
        for name in imports_of(path):
            package, *parts = name.split(".")
            candidates = [
                candidate
                for count in range(1, len(parts) + 1)
                for stem in [SOURCE.joinpath(*parts[:count])]
                for candidate in (stem.with_suffix(".py"), stem / "__init__.py")
            ]
            if package != "sprawl":
                others.setdefault(module, set()).update({package} - allowed)
            elif "_native" in parts or any(one.exists() and one not in files for one in candidates):
                others.setdefault(module, set()).add("sprawl-node")
    assert {module: " ".join(names) for module, names in others.items() if names} == {
        "client/background": "uvloop",
        "client/_gevent": "gevent",  # Imported only after gevent has patched the process.
        "client/_record": "pydantic_core",  # Only Pydantic calls the method that imports it.
        # Only a node calls the functions that import these.
        "security/acls": "sprawl-node",
        "security/local_addresses": "psutil",
        # Their commands are in `NODE_COMMANDS`.
        **{
            f"cli/ctl/admin/{name}": "sprawl-node"
            for name in ("backup", "bucket_commands", "mirror", "restore_options")
        },
    }


@pytest.mark.medium
def test_the_client_has_sprawlctl(node, client_only):
    name = f"wheel-{uuid.uuid4().hex}"
    assert client_only.run_script("sprawlctl", "--version") == f"sprawlctl {sprawl.__version__}"
    # The help of the root imports every command.
    assert "backup" in client_only.run_script("sprawlctl", "--help")
    client_only.run_script("sprawlctl", "-n", node.url, "pub", name, "paid")
    with Client(node.url) as client:
        assert next(client.read(name)).text == "paid"


@pytest.mark.long
def test_sprawlctl_of_the_client_runs_the_commands_that_need_only_http(tmp_path, client_only):
    long_key = "k" * (limits.KEY_BYTES_MAX + 1)
    line = json.dumps({"key": long_key, "payload": "extended"}) + "\n"
    with Node(tmp_path / "node", secure=True) as node:
        commands = [
            ("topic create orders --partitions 2", "orders"),
            ("subscription create billing orders --from earliest", "billing"),
            ("pub orders paid", "orders"),
            ("sub orders --from earliest --count 1", "paid"),
            ("pull billing --count 1 --ack", "paid"),
            ("dlq redrive billing --dry-run -o json", '"would_redrive_messages":0'),
            ("pub copies --ndjson", ""),
            ("sub copies --from earliest --count 1 -o ndjson", long_key),
            ("schedule create nightly orders tick --every 1h", "nightly"),
            ("token create shop --publish orders", "sprawl_"),
            ("token list", "publish=orders"),
            (f"token create ops --admin --file {tmp_path}/auth", "sprawl_"),
            ("cluster", "alive"),
            ("tier status", "disk"),
            ("mirror status", ""),
            ("bench pub --duration 0.1s", "pub"),
            ("health", ""),
            ("context save test", "test"),
        ]
        variables = {"SPRAWL_URL": node.url, "SPRAWL_TOKEN": node.token, "HOME": str(tmp_path)}
        for command, expected in commands:
            assert expected in client_only.run_script(
                "sprawlctl", *command.split(), stdin=line, **variables
            )


@pytest.mark.medium
def test_sprawlctl_of_the_client_names_a_missing_package(client_only):
    program = """
import sys
from sprawl.cli.ctl import main
sys.stderr = sys.stdout
for command in sys.argv[1:]:
    assert main(command.split()) == 1
"""
    expected = dict.fromkeys(NODE_COMMANDS, "sprawl-node")
    expected |= dict.fromkeys(CRYPTOGRAPHY_COMMANDS, "cryptography")
    files = set(client_only.path.iterdir())
    lines = client_only.python("-c", program, *expected).splitlines()
    for (command, package), line in zip(expected.items(), lines, strict=True):
        assert re.search(f"sprawlctl {command.split()[0]}.* needs the {package} package", line)
    assert set(client_only.path.iterdir()) == files


@pytest.mark.long
def test_client_suites_pass_without_the_extensions_and_uvloop(tmp_path):
    """Hide both from the client only, in every process that the suites start."""
    (tmp_path / "sitecustomize.py").write_text("""
import sys
sys.modules["sprawl._native"] = sys.modules["uvloop"] = None
import sprawl.client.sync
del sys.modules["sprawl._native"], sys.modules["uvloop"]
""")
    options = {"cwd": ROOT, "PYTHONPATH": str(tmp_path), "SPRAWL_TESTS": "short,medium"}
    probe = "from sprawl.client.backend import IS_NATIVE; print(IS_NATIVE)"
    assert run(sys.executable, "-c", probe, **options) == "False"
    suites = [
        f"tests/contract/test_client_{name}.py" for name in ("integrity", "lifecycle", "json")
    ]
    command = [sys.executable, "-m", "pytest", "--assert=plain", f"--basetemp={tmp_path / 'tmp'}"]
    run(*command, "tests/unit/client", *suites, **options)


def test_exit_flush_resolves_host_names_without_uvloop(node, client_only):
    topic = f"wheel-{uuid.uuid4().hex}"
    program = f"""
from sprawl.client.sync import Client
Client("http://localhost:{node.port}").producer(linger_ms=60_000).publish({topic!r}, "kept")
"""
    client_only.python("-c", program)
    with Client(node.url) as client:
        assert [message.text for message in client.read(topic, follow=False)] == ["kept"]


def test_the_client_has_tasks_and_the_test_helpers(node, client_only):
    program = shutil.copy(ROOT / "tests/tasks/standalone.py", client_only.path)
    assert client_only.python("-Werror", program, SPRAWL_URL=node.url) == "ok"


def test_the_client_has_the_outbox_commands(client_only, tmp_path):
    database = f"--database=sqlite:///{tmp_path}/shop.db"
    client_only.python("-m", "sprawl.outbox", "init", database)
    assert "rows: 0" in client_only.python("-m", "sprawl.outbox", "status", database)


@pytest.mark.medium
def test_the_client_has_the_worker_command(node, client_only):
    (client_only.path / "shop.py").write_text(f"""
import os, signal
from sprawl.tasks import App
app = App("a{uuid.uuid4().hex}", urls={node.url!r})
@app.task
def stop():
    print("ran")
    os.kill(os.getppid(), signal.SIGTERM)
""")
    client_only.python("-c", "import shop; shop.stop.enqueue()")
    assert client_only.run_script("sprawl-worker", "shop:app") == "ran"


@pytest.mark.long
def test_celery_finds_the_transport_of_the_client(tmp_path, node, client_wheel):
    environment = Environment(tmp_path, [name for name in EVERYTHING if name != "uvloop"])
    environment.pip("install", f"{client_wheel}[celery]")
    namespace = f"wheel-{uuid.uuid4().hex}"
    celery = ["-m", "celery", "-b", f"sprawl://127.0.0.1:{node.port}/{namespace}"]
    environment.python(*celery, "call", "add")
    assert "Purged 1 message" in environment.python(*celery, "purge", "--force")


@pytest.mark.long
def test_type_checkers_find_the_client(client_only):
    command = ["-m", "mypy", "--strict", "--python-executable", client_only.path / "bin/python"]
    program = shutil.copy(ROOT / "tests/typing/client.py", client_only.path)
    assert run(sys.executable, *command, program, cwd=client_only.path).startswith("Success")


@pytest.mark.long
def test_install_from_a_git_url_with_extras(tmp_path, node, source):
    identity = ["-c", "user.name=Test", "-c", "user.email=test@example.invalid"]
    for command in (["init"], ["add", "."], [*identity, "commit", "--no-gpg-sign", "-m", "Add"]):
        run("git", *command, cwd=source)
    extras = ["cramjam", "cryptography", "cffi", "pycparser"]
    environment = Environment(tmp_path, [*DEPENDENCIES, *extras, "setuptools"])
    url = f"git+file://localhost{source}#subdirectory=clients/python"
    requirement = f"sprawl-client[compression,encryption] @ {url}"
    environment.pip("install", "--no-build-isolation", requirement)
    assert environment.round_trip(node) == "pure"
    environment.python("-c", "import sprawl.client.envelope")


@pytest.mark.long
def test_install_into_a_target_directory(tmp_path, node, client_wheel):
    environment = Environment(tmp_path, DEPENDENCIES)
    environment.pip("install", "--no-deps", "--target", "vendor", client_wheel)
    assert environment.round_trip(node, PYTHONPATH=str(tmp_path / "vendor")) == "pure"


@pytest.mark.long
def test_editable_node_takes_precedence(tmp_path, node, client_wheel):
    environment = Environment(tmp_path, DEPENDENCIES)
    environment.pip("install", client_wheel)
    (environment.site / "__editable__.sprawl_node.pth").write_text(f"{ROOT}\n")
    assert environment.round_trip(node) == "native"


@pytest.mark.long
@pytest.mark.timeout(900)
def test_both_distributions_install_and_uninstall_in_any_order(
    tmp_path, node, source, client_wheel, node_wheel
):
    """One test, because the node wheel takes a minute to build."""
    check_node_archives(source, node_wheel)
    wheels = {"sprawl-client": client_wheel, "sprawl-node": node_wheel}
    environment = Environment(tmp_path, EVERYTHING)
    (tmp_path / "test_app.py").write_text("def test(sprawl_node): assert sprawl_node.is_running")
    installed = set()
    # Toggling covers both install orders, each followed by the removal of either wheel.
    for kind in "client node node node client client client client node".split():
        name = f"sprawl-{kind}"
        if name in installed:
            environment.pip("uninstall", "--yes", name)
            # Both packages install the script, so pip has deleted it.
            assert "sprawlctl" in environment.python("-m", "sprawl.cli.ctl", "--version")
            (other,) = installed - {name}
            environment.pip("install", "--force-reinstall", "--no-deps", wheels[other])
        else:
            environment.pip("install", wheels[name])
        installed ^= {name}
        assert "sprawlctl" in environment.run_script("sprawlctl", "--version")
        assert environment.round_trip(node) == ("native" if "sprawl-node" in installed else "pure")
        if installed == {"sprawl-node"}:
            assert "1 passed" in environment.python("-m", "pytest", "test_app.py")


def check_node_archives(source, wheel):
    def sources(*suffixes):
        paths = source.glob("sprawl/**/*")
        return {str(path.relative_to(source)) for path in paths if path.suffix in suffixes}

    with tarfile.open(next(source.glob("dist/*.tar.gz"))) as sdist:
        names = {name.partition("/")[2] for name in sdist.getnames()}
    assert names >= {*sources(".py", ".pyi", ".pyx", ".pxd"), "native/Cargo.lock"}
    with zipfile.ZipFile(wheel) as archive:
        assert set(archive.namelist()) >= sources(".py", ".pyi")
    command = [sys.executable, ROOT / "scripts/wheel_contents.py", wheel]
    problems = subprocess.run(command, capture_output=True, text=True, check=False).stderr
    # Only maturin writes the SBOM, and a prebuilt extension bypasses it.
    assert problems == "the native part's bill of materials is missing\n"
