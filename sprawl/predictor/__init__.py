"""The load predictor: it learns from the node's own load and forecasts the next hour.

In: a sample of the load every second. Out: forecasts with a band, anomalies, advice. Invariants: nothing
is invented, what was not measured is a gap; the node's own process keeps samples and decides, whatever
needs numpy or onnxruntime runs in the worker process. Layer: below the log, above metrics and
worker. Source: docs/design/predictor.md.
"""

import os

# Official onnxruntime builds upload telemetry and store a device id unless this variable is set
# before the library is imported (see Privacy.md in its wheel). Only modules of this package import it.
os.environ["ORT_DISABLE_TELEMETRY"] = "1"
