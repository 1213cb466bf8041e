"""Forecast a node's load for the next hour, detect anomalies and recommend scaling.

The node process collects a sample every second and makes the decisions. Everything that needs numpy
or onnxruntime runs in the worker process. Missing measurements are stored as gaps. See
docs/design/predictor.md.

For the forecasts of single slots, ``slots`` calls the worker, ``slot_history`` has the series, and
``slot_models`` trains and validates.
"""

import os

# Official onnxruntime builds upload telemetry and store a device id unless this variable is set
# before the library is imported (see Privacy.md in its wheel). Only modules of this package import it.
os.environ["ORT_DISABLE_TELEMETRY"] = "1"
