"""Build the Cython and Rust extensions.

setuptools builds ``sprawl._hot.*``. For ``sprawl._native``, ``build_ext`` runs maturin and extracts
the shared object and SBOM from its wheel. Every installation method uses this hook.

``SPRAWL_BUILD_PROFILE`` selects the cargo profile (default ``release``). ``SPRAWL_NATIVE_PREBUILT``
names a shared object to use instead of building one. ``SPRAWL_ANNOTATE`` enables Cython's HTML
reports. ``SPRAWL_MATURIN_ARGS`` adds options to ``maturin build``. ``CARGO_TARGET_DIR`` is honored.

maturin alone cannot build Cython, and the editable installs of setuptools-rust default to debug
builds. With a separate distribution for the extension, a checkout could not be installed without an
index. The wheel does not use abi3, in which Cython calls with memoryviews are slower.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
import zipfile
from pathlib import Path

from Cython.Build import cythonize
from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext

ROOT = Path(__file__).resolve().parent
SBOMS = ROOT / "build" / "sboms"
CARGO_MANIFEST = tomllib.loads((ROOT / "native" / "Cargo.toml").read_text("utf-8"))
PROFILE = os.environ.get("SPRAWL_BUILD_PROFILE", "release")
PYTHON_VERSION = (ROOT / ".python-version").read_text("utf-8").strip()
RUST_VERSION = CARGO_MANIFEST["workspace"]["package"]["rust-version"]


class MaturinExtension(Extension):
    """A Rust extension built by maturin from the project folder ``project``."""

    def __init__(self, name: str, project: str) -> None:
        super().__init__(name, sources=[])
        self.project = ROOT / project


def require_python() -> None:
    """Exit on another Python version. pip checks ``requires-python`` only after Cython has run."""
    running = sysconfig.get_python_version()
    if running != PYTHON_VERSION:
        raise SystemExit(
            f"sprawl-node needs Python {PYTHON_VERSION}, not {running}. Install it in an "
            f"environment created with: python{PYTHON_VERSION} -m venv .venv"
        )


def require_rust() -> None:
    """Exit with install instructions if Rust is missing or too old."""
    found = "no rustc and cargo on PATH"
    if shutil.which("rustc") and shutil.which("cargo"):
        result = subprocess.run(["rustc", "--version"], check=False, capture_output=True, text=True)
        found = result.stdout.strip() or result.stderr.strip()
    minor = re.match(r"rustc 1\.(\d+)", found)
    if minor is None or int(minor[1]) < int(RUST_VERSION.split(".")[1]):
        raise SystemExit(
            f"sprawl-node needs Rust {RUST_VERSION} or later ({found}). Install it from "
            "https://rustup.rs, or install a wheel, which needs no compiler (docs/install.md)."
        )


class BuildExt(build_ext):
    """Builds Cython modules as usual and hands Rust ones to maturin."""

    def build_extensions(self) -> None:
        # Cargo takes the longest, so the C compiler uses the CPU time that it leaves.
        self.parallel = self.parallel or 2
        if shutil.which("nice"):
            self.compiler.compiler_so = ["nice", "-n", "7", *self.compiler.compiler_so]
        super().build_extensions()

    def build_extension(self, ext: Extension) -> None:
        target = Path(self.get_ext_fullpath(ext.name))
        target.parent.mkdir(parents=True, exist_ok=True)
        if not isinstance(ext, MaturinExtension):
            # An editable install builds in an empty directory. Copy the existing extension with its
            # modification time to avoid recompiling it.
            in_place = ROOT / self.get_ext_filename(ext.name)
            if self.editable_mode and in_place.exists():
                shutil.copy2(in_place, target)
            super().build_extension(ext)
            return
        if prebuilt := os.environ.get("SPRAWL_NATIVE_PREBUILT"):
            if not (target.exists() and target.samefile(prebuilt)):
                shutil.copyfile(prebuilt, target)
            return
        require_rust()
        env = {"CARGO_TARGET_DIR": str(ROOT / "build" / "cargo")} | os.environ
        profile = "dev" if self.debug else PROFILE
        # `python -m maturin` does not work inside pip's isolated build.
        maturin = shutil.which("maturin") or str(Path(sys.executable).with_name("maturin"))
        with tempfile.TemporaryDirectory() as out:
            command = [maturin, "build", "--profile", profile, "--locked"]
            command += ["--interpreter", sys.executable, "--auditwheel", "skip", "--out", out]
            command += shlex.split(os.environ.get("SPRAWL_MATURIN_ARGS", ""))
            try:
                subprocess.run(command, check=True, cwd=ext.project, env=env)
            except subprocess.CalledProcessError as error:
                raise SystemExit(f"maturin ended with {error.returncode}") from error
            (wheel,) = Path(out).glob("*.whl")
            with zipfile.ZipFile(wheel) as archive:
                take_native(archive, target)


def take_native(archive: zipfile.ZipFile, target: Path) -> None:
    """Puts the one ``_native*.so`` of maturin's wheel at ``target``, its SBOMs below build/."""
    names = archive.namelist()
    objects = [n for n in names if Path(n).name.startswith("_native") and n.endswith(".so")]
    if len(objects) != 1:
        raise SystemExit(f"maturin's wheel holds {objects} instead of one _native*.so")
    # Replace the file instead of overwriting it: a running process may have it mapped.
    fresh = target.with_suffix(".new")
    fresh.write_bytes(archive.read(objects[0]))
    fresh.replace(target)
    shutil.rmtree(SBOMS, ignore_errors=True)
    for name in names:
        if ".dist-info/sboms/" in name and not name.endswith("/"):
            SBOMS.mkdir(parents=True, exist_ok=True)
            (SBOMS / Path(name).name).write_bytes(archive.read(name))


class BdistWheel(bdist_wheel):
    """Adds the native part's bill of materials to the wheel (PEP 770)."""

    def write_wheelfile(self, wheelfile_base: str, *args: object, **options: object) -> None:
        super().write_wheelfile(wheelfile_base, *args, **options)
        if SBOMS.is_dir():
            shutil.copytree(SBOMS, Path(wheelfile_base) / "sboms", dirs_exist_ok=True)


# These flags follow CFLAGS on the command line, so -O2 would override a requested -O0.
OPTIMIZE = [] if "-O0" in os.environ.get("CFLAGS", "").split() else ["-O2"]
DEBUG_INFO = [] if PROFILE == "profiling" else ["-g0"]
HOT = [
    Extension(
        f"sprawl._hot.{path.stem}",
        [str(path.relative_to(ROOT))],
        extra_compile_args=["-std=gnu23", *OPTIMIZE, *DEBUG_INFO],
    )
    for path in sorted((ROOT / "sprawl" / "_hot").glob("*.pyx"))
]

require_python()
setup(
    version=CARGO_MANIFEST["workspace"]["package"]["version"],
    ext_modules=[
        MaturinExtension("sprawl._native", "native"),
        *cythonize(
            HOT,
            build_dir="build/cython",
            language_level=3,
            annotate=bool(os.environ.get("SPRAWL_ANNOTATE")),
        ),
    ],
    cmdclass={"build_ext": BuildExt, "bdist_wheel": BdistWheel},
)
