"""Model files: written whole, checked before they are run, run by one thread.

In: bytes of a model, a folder. Out: ``Served`` models. Invariants: a file is replaced by renaming, so
the one before stays until the new one is durable; nothing is run that is too large, has another checksum
or version, an operator that ours do not have, or data outside of itself. Imported in the worker process only.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final

import numpy as np
import onnxruntime

from sprawl.errors import DiskFull, ModelDamaged
from sprawl.limits import PREDICTOR_MODEL_BYTES_MAX
from sprawl.predictor.graph import INPUT, OUTPUTS, checked
from sprawl.predictor.keeping import put
from sprawl.predictor.models import Floats


class Served:
    """One model that runs; ``about`` is what was written beside it."""

    def __init__(self, data: bytes) -> None:
        self.about: Final[Mapping[str, str]] = checked(data)
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = options.inter_op_num_threads = 1
        options.log_severity_level = 3
        self._session = onnxruntime.InferenceSession(
            data, options, providers=["CPUExecutionProvider"]
        )
        self.length: Final[int] = self._session.get_inputs()[0].shape[0]

    def forecast(self, values: Floats) -> tuple[Floats, Floats, Floats]:
        """Forecast, lower and upper end of the band by step, from at least ``length`` values.

        ModelDamaged where the model cannot say it.
        """
        newest = np.ascontiguousarray(values[-self.length :], dtype=np.float64)
        try:
            middle, lower, upper = self._session.run(OUTPUTS, {INPUT: newest})
        except Exception as error:  # errors of onnxruntime have no class in common
            raise ModelDamaged(f"the model does not run: {error}") from error
        if not np.isfinite([middle, lower, upper]).all():
            # There is no logarithm of a silence.
            raise ModelDamaged("the model was not learnt from such values")
        return middle, lower, upper


def load(path: Path) -> Served:
    """The model in a file of ours; ModelDamaged for anything else."""
    try:
        if path.stat().st_size > PREDICTOR_MODEL_BYTES_MAX:
            raise ModelDamaged(
                f"{path} exceeds predictor_model_bytes_max {PREDICTOR_MODEL_BYTES_MAX}"
            )
        return Served(path.read_bytes())
    except ModelDamaged:
        raise
    except OSError as error:
        raise ModelDamaged(f"{path} cannot be read: {error.strerror}") from error
    except Exception as error:  # errors of onnxruntime have no class in common
        raise ModelDamaged(f"{path} cannot be run: {error}") from error


def save(path: Path, data: bytes) -> None:
    """Replaces the file whole. DiskFull when there is no room or no right."""
    assert len(data) <= PREDICTOR_MODEL_BYTES_MAX
    try:
        put(path, data)
    except OSError as error:
        raise DiskFull(f"the model {path} cannot be written: {error.strerror}") from error
