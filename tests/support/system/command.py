"""Run the system commands used for fault injection."""

import subprocess


def run(*command: str) -> str:
    """Return a command's stdout. On failure, raise OSError or FileExistsError with its stderr."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=300, check=False)
    if done.returncode:
        kind = FileExistsError if "File exists" in done.stderr else OSError
        raise kind(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout
