"""Save, validate and run ONNX models.

A model's size, checksum, versions and operators are checked before it runs, and external data is
rejected. Inference is single-threaded. Imported only in the worker process.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import numpy as np
import onnxruntime

from sprawl.errors import DiskFull, ModelDamaged
from sprawl.limits import PREDICTOR_MODEL_BYTES_MAX
from sprawl.predictor.models import Floats
from sprawl.predictor.onnx_model import INPUT, OUTPUTS, validate_model
from sprawl.predictor.storage import write_file


class LoadedModel:
    """A validated model with its inference session and metadata."""

    def __init__(self, data: bytes) -> None:
        self.metadata: Final[Mapping[str, str]] = validate_model(data)
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = options.inter_op_num_threads = 1
        options.log_severity_level = 3
        self._session = onnxruntime.InferenceSession(
            data, options, providers=["CPUExecutionProvider"]
        )
        self.length: Final[int] = self._session.get_inputs()[0].shape[0]

    def forecast(self, values: Floats) -> tuple[Floats, Floats, Floats]:
        """Return the per-step forecast and its lower and upper bounds.

        Requires at least ``length`` values. Raises ModelDamaged if inference fails.
        """
        newest = np.ascontiguousarray(values[-self.length :], dtype=np.float64)
        try:
            middle, lower, upper = self._session.run(OUTPUTS, {INPUT: newest})
        except Exception as error:  # onnxruntime errors have no common base class
            raise ModelDamaged(f"model inference failed: {error}") from error
        if not np.isfinite([middle, lower, upper]).all():
            # For example, a log-transformed model received a zero.
            raise ModelDamaged("the input is outside the range the model was trained on")
        return middle, lower, upper


def load(path: Path) -> LoadedModel:
    """Load a model file. Raises ModelDamaged if it is unreadable or invalid."""
    try:
        if path.stat().st_size > PREDICTOR_MODEL_BYTES_MAX:
            raise ModelDamaged(
                f"{path} exceeds predictor_model_bytes_max {PREDICTOR_MODEL_BYTES_MAX}"
            )
        return LoadedModel(path.read_bytes())
    except ModelDamaged:
        raise
    except OSError as error:
        raise ModelDamaged(f"{path} cannot be read: {error.strerror}") from error
    except Exception as error:  # onnxruntime errors have no common base class
        raise ModelDamaged(f"{path} cannot be run: {error}") from error


def save(path: Path, data: bytes) -> None:
    """Replace a model file atomically. Raises DiskFull on any write error."""
    assert len(data) <= PREDICTOR_MODEL_BYTES_MAX
    try:
        write_file(path, data)
    except OSError as error:
        raise DiskFull(f"the model {path} cannot be written: {error.strerror}") from error
