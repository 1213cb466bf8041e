"""Build ``sprawl-client`` from the client's part of the ``sprawl`` package.

pip deletes a distribution's files even if another one also installed them, so this wheel shares no
path with ``sprawl-node``. Its copy of the package is in ``_sprawl_client/``. Python finds it through
``loader.py``, and type checkers through a ``.pth`` file.
"""

import shutil
import tomllib
from email.parser import HeaderParser
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py
from setuptools.command.editable_wheel import editable_wheel
from setuptools.command.sdist import sdist

HERE = Path(__file__).resolve().parent
IS_SDIST = (HERE / "PKG-INFO").exists()
SOURCE = (HERE if IS_SDIST else HERE.parent.parent) / "sprawl"
PRIVATE_DIRECTORY = "_sprawl_client"


def read_version() -> str:
    """Return the version of the repository, or the one recorded in the sdist."""
    if IS_SDIST:
        return HeaderParser().parsestr((HERE / "PKG-INFO").read_text("utf-8"))["Version"]
    manifest = tomllib.loads((HERE.parent.parent / "native/Cargo.toml").read_text("utf-8"))
    return manifest["workspace"]["package"]["version"]


def copy_package(target: Path) -> None:
    """Replace ``target`` with the client and the modules that it shares with the broker."""
    shutil.rmtree(target, ignore_errors=True)
    patterns = tomllib.loads((HERE / "pyproject.toml").read_text("utf-8"))["tool"]["sprawl"][
        "files"
    ]
    for path in (path for pattern in patterns for path in SOURCE.glob(pattern)):
        copy = target / path.relative_to(SOURCE)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(path, copy)


class BuildPy(build_py):
    """Lays out the wheel."""

    def run(self) -> None:
        """Copy the package and write the two files that locate it."""
        root = Path(self.build_lib)
        copy_package(root / PRIVATE_DIRECTORY / "sprawl")
        shutil.copyfile(HERE / "loader.py", root / "sprawl.py")
        (root / "sprawl_client.pth").write_text(f"{PRIVATE_DIRECTORY}\n")


class Sdist(sdist):
    """Makes the sdist independent of the repository."""

    def make_release_tree(self, base_dir: str, files: list[str]) -> None:
        """Add the package to the packaging files."""
        super().make_release_tree(base_dir, files)
        copy_package(Path(base_dir) / "sprawl")


class EditableWheel(editable_wheel):
    """Rejects ``pip install -e``, which would install nothing usable."""

    def run(self) -> None:
        """Exit with an explanation."""
        raise SystemExit("sprawl-client has no editable mode; install it without -e")


setup(
    version=read_version(),
    cmdclass={"build_py": BuildPy, "sdist": Sdist, "editable_wheel": EditableWheel},
)
