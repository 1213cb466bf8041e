"""Copy the console's libraries from their npm packages into ``sprawl/console/static/vendor``.

To upgrade one, change its version and hash below (``npm view NAME@VERSION dist.integrity``) and run
this script. It needs npm.
"""

import base64
import hashlib
import re
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

VENDOR = Path(__file__).resolve().parents[1] / "sprawl/console/static/vendor"
PACKAGES = (
    (
        "preact@11.3.0",
        "sha512-wVrk8JgYg6prRFvdGssPI+ZDFNKc5sAlihtovQ/9ZiLYgqctQMGCzlXuPUeYuAO7WwjTPLhvsrD+xMrHZqdKfg==",
        {
            "preact.js": "dist/preact.mjs",
            "hooks.js": "hooks/dist/hooks.mjs",
            "preact.LICENSE.txt": "LICENSE",
        },
    ),
    (
        "htm@3.1.1",
        "sha512-983Vyg8NwUE7JkZ6NmOqpCZ+sh1bKv2iYTlUkzlWmA5JD2acKoxd4KVxbMmxX/85mtfdnDmTFoNKcg5DGAvxNQ==",
        {"htm.js": "dist/htm.mjs", "htm.LICENSE.txt": "LICENSE"},
    ),
    (
        "uplot@1.6.32",
        "sha512-KIMVnG68zvu5XXUbC4LQEPnhwOxBuLyW1AHtpm6IKTXImkbLgkMy+jabjLgSLMasNuGGzQm/ep3tOkyTxpiQIw==",
        {
            "uplot.js": "dist/uPlot.iife.min.js",
            "uplot.css": "dist/uPlot.min.css",
            "uplot.LICENSE.txt": "LICENSE",
        },
    ),
)


def download(package: str, integrity: str, directory: str) -> Path:
    """Fetch a package's archive and verify its hash."""
    command = ["npm", "pack", "--silent", "--ignore-scripts", package]
    path = Path(directory, subprocess.check_output(command, cwd=directory, text=True).strip())
    actual = "sha512-" + base64.b64encode(hashlib.sha512(path.read_bytes()).digest()).decode()
    if actual != integrity:
        sys.exit(f"{package} has the hash {actual}, expected {integrity}")
    return path


def adapt(name: str, content: bytes) -> bytes:
    """Make a script load as a module without an import map, which would be an inline script."""
    if name == "uplot.js":
        # uPlot has no minified module build.
        return content + b"export default uPlot;\n"
    if name == "htm.js":
        # tsc does not infer a rest parameter from the use of `arguments`.
        signature = b"(strings: TemplateStringsArray, ...values: unknown[]) => unknown"
        export = b"\n/** @type {%s} */\nexport default" % signature
        content = content.replace(b"export default", export)
    content = content.replace(b'from"preact"', b'from"./preact.js"')
    return re.sub(rb"//# sourceMappingURL=.*\n?", b"", content)


def main() -> None:
    files: dict[str, bytes] = {}
    with tempfile.TemporaryDirectory() as directory:
        for package, integrity, members in PACKAGES:
            with tarfile.open(download(package, integrity, directory)) as archive:
                for name, member in members.items():
                    source = archive.extractfile(f"package/{member}")
                    assert source is not None, member
                    files[name] = adapt(name, source.read())
    sums = [f"{hashlib.sha256(files[name]).hexdigest()}  {name}\n" for name in sorted(files)]
    files["SHA256SUMS.txt"] = "".join(sums).encode()
    for name, content in files.items():
        (VENDOR / name).write_bytes(content)
    print(f"wrote {len(files)} files to {VENDOR}")


if __name__ == "__main__":
    main()
