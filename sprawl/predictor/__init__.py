"""Forecast a node's load for the next hour, detect anomalies and recommend scaling.

The node process collects a sample every second and makes the decisions. Everything that needs numpy
or onnxruntime runs in the worker process. Missing measurements are stored as gaps.

For the forecasts of single slots, ``slots`` calls the worker, ``slot_history`` has the series, and
``slot_models`` trains and validates.

Forecasts have four uses: leaders move before a peak, follower reads avoid the replica that expects
one, the disk tier uploads before a burst (``growth``), and ``advice`` recommends scaling. There are
no forecasts per topic, and on a random walk the models do worse than the latest value.
"""

import os

# Official onnxruntime builds upload telemetry and store a device id unless this variable is set
# before the library is imported (see Privacy.md in its wheel). Only modules of this package import it.
os.environ["ORT_DISABLE_TELEMETRY"] = "1"
