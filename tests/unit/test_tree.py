"""Static checks that apply to the whole source tree."""

import ast
import re
import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

import pytest

import sprawl

ROOT = Path(__file__).resolve().parents[2]
MODULES = sorted((ROOT / "sprawl").rglob("*.py"))
CYTHON = sorted((ROOT / "sprawl").rglob("*.pyx"))
EVALUABLE = {"pickle", "cPickle", "_pickle", "marshal", "shelve", "dill", "cloudpickle"}
# Modules imported only by the worker process, on demand.
WORKER_ONLY = {
    "sprawl.cloud.store.s3",
    "sprawl.cloud.store.s3_client",
    "sprawl.cloud.store.s3_credentials",
    *(
        f"sprawl.predictor.{name}"
        for name in ("models", "onnx_model", "selection", "serving", "slot_models", "training")
    ),
}
HEAVY = {"numpy", "onnx", "onnxruntime", "pyarrow", "minio", "pandas", "scipy"}
# These plant a bug, run another module's test and expect it to fail.
PLANTED_BUG_TESTS = {"tests/faults/test_planted.py", "tests/unit/log/test_planted_bugs.py"}

Trees = dict[Path, ast.Module]


def _toml(path: str) -> dict[str, dict[str, object]]:
    return tomllib.loads((ROOT / path).read_text())


def _name(path: Path) -> str:
    return str(path.relative_to(ROOT))


def _called(node: ast.Call) -> str:
    """Return the source text of the callee, or an empty string if it cannot be unparsed."""
    try:
        return ast.unparse(node.func)
    except ValueError:
        return ""


def _imported(node: ast.AST) -> list[str]:
    """Return the dotted names that a statement imports. A relative name starts with a dot."""
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        return [f"{'.' * node.level}{node.module or ''}.{alias.name}" for alias in node.names]
    return []


def _imports_a_test_module(source: str) -> bool:
    # Parsing every file takes seconds, and this pattern rules out most of them.
    if not re.search(r"\b(?:from|import)\s(?:.*|.*\([^)]*)\btest_", source):
        return False
    names = (name for node in ast.walk(ast.parse(source)) for name in _imported(node))
    return any(name.startswith(("tests.", ".")) and ".test_" in name for name in names)


@pytest.fixture(scope="module")
def trees() -> Trees:
    assert MODULES
    return {path: ast.parse(path.read_text()) for path in MODULES}


def test_native_module_carries_the_version_of_the_package() -> None:
    from sprawl import _native

    assert _native.__version__ == sprawl.__version__


def test_every_copy_of_the_python_version_matches_the_version_file() -> None:
    version = (ROOT / ".python-version").read_text().strip()
    assert version == sysconfig.get_python_version()
    following = f"3.{sys.version_info.minor + 1}"
    assert _toml("pyproject.toml")["project"]["requires-python"] == f">={version},<{following}"
    for folder in ("clients/python", "native"):
        assert _toml(f"{folder}/pyproject.toml")["project"]["requires-python"] == f">={version}"
    assert f"\nARG PYTHON_VERSION={version}\n" in (ROOT / "Dockerfile").read_text()
    for page in ("README.md", "CONTRIBUTING.md", "docs/install.md", "docs/production.md"):
        text = (ROOT / page).read_text()
        assert f"Python {version}" in text, page
        assert set(re.findall(r"python(3\S*) -m venv", text)) <= {version}, page


def test_every_copy_of_the_rust_version_matches_the_manifest() -> None:
    version = _toml("native/Cargo.toml")["workspace"]["package"]["rust-version"]  # type: ignore[index]
    assert f"FROM rust:{version}-" in (ROOT / "Dockerfile").read_text()
    assert f'toolchain: "{version}"' in (ROOT / ".github/actions/toolchains/action.yml").read_text()
    for page in ("README.md", "CONTRIBUTING.md", "docs/install.md"):
        assert f"Rust {version} " in (ROOT / page).read_text(), page


@pytest.mark.medium
def test_no_module_uses_unsafe_deserialization(trees: Trees) -> None:
    offenders = [
        f"{_name(path)}:{node.lineno}"
        for path, tree in trees.items()
        for node in ast.walk(tree)
        if EVALUABLE & {name.partition(".")[0] for name in _imported(node)}
        or (isinstance(node, ast.Call) and _called(node) in {"eval", "exec", "yaml.load"})
    ]
    assert offenders == []


def test_no_cython_module_uses_unsafe_deserialization() -> None:
    words = "|".join(sorted(EVALUABLE))
    pattern = rf"^\s*(?:c?import|from)\s+(?:{words})\b|\b(?:eval|exec)\s*\(|\byaml\.load\s*\("
    assert CYTHON
    assert [
        _name(path) for path in CYTHON if re.search(pattern, path.read_text(), re.MULTILINE)
    ] == []


def test_every_module_has_a_docstring(trees: Trees) -> None:
    assert [_name(path) for path, tree in trees.items() if not ast.get_docstring(tree)] == []


def test_every_compiled_module_has_a_stub() -> None:
    compiled = (ROOT / "sprawl").rglob("*.so")
    stubs = [path.with_name(path.name.partition(".")[0] + ".pyi") for path in compiled]
    assert [_name(stub) for stub in stubs if not stub.exists()] == []


def test_only_planted_bug_tests_import_test_modules() -> None:
    """Shared helpers belong in ``tests/support``, or in a helper module beside their users."""
    offenders = {
        _name(path)
        for folder in ("bench", "scripts", "tests")
        for path in (ROOT / folder).rglob("*.py")
        if _imports_a_test_module(path.read_text())
    }
    assert sorted(offenders - PLANTED_BUG_TESTS) == []


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("from tests.unit.test_tree import ROOT", True),
        ("from tests.unit import test_clock as clock", True),
        ("from tests.unit import (\n    helpers,\n    test_clock,\n)", True),
        ("def f():\n    import tests.unit.test_clock", True),
        ("from .test_clock import helper", True),
        ("from tests.support.polling import until", False),
        ("from library import test_command", False),
    ],
)
def test_imports_of_test_modules_are_recognized(source: str, expected: bool) -> None:
    assert _imports_a_test_module(source) is expected


@pytest.mark.medium
def test_starting_a_command_imports_nothing_heavy() -> None:
    """Heavy dependencies are imported only in the worker, which keeps the node process small."""
    modules = [
        ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        for path in MODULES
        if path.name != "__main__.py"
    ]
    modules = [name for name in modules if name not in WORKER_ONLY]
    program = f"import sys, importlib\nfor m in {modules!r}: importlib.import_module(m)\nprint(*sys.modules)"
    result = subprocess.run(
        [sys.executable, "-c", program], check=True, capture_output=True, text=True
    )
    assert not HEAVY & set(result.stdout.split())
    # kio requires crc32c, but the container image omits it.
    assert "kio" in result.stdout.split()
    assert "crc32c" not in result.stdout.split()
