"""onnxruntime's telemetry is disabled before the library is loaded."""

import os
import subprocess
import sys
from importlib.metadata import distribution

# Exits at the import, so that a regression cannot send anything.
PROGRAM = """
import os, sys

def report(event, arguments):
    if event == "import" and arguments[0] == "onnxruntime":
        print(os.environ.get("ORT_DISABLE_TELEMETRY"), flush=True)
        os._exit(0)

sys.addaudithook(report)
import sprawl.predictor.serving
"""


def test_telemetry_is_disabled_before_onnxruntime_is_imported():
    environment = os.environ | {"ORT_DISABLE_TELEMETRY": "0"}
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], env=environment, text=True)
    assert output == "1\n"


def test_installed_onnxruntime_documents_the_opt_out_variable():
    privacy = distribution("onnxruntime").locate_file("onnxruntime/Privacy.md")
    assert "ORT_DISABLE_TELEMETRY=1" in privacy.read_text(encoding="utf-8")
