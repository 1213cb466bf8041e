"""Worker-side handlers for the ``predictor.*`` requests.

Request bodies are float32 series. numpy and onnxruntime are imported on the first request, with
BLAS limited to one thread. A model that cannot be saved is still served from memory.
"""

import logging
import os
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Final

import msgspec

from sprawl.errors import ModelDamaged, StorageFull
from sprawl.limits import PREDICTOR_IDLE_FACTOR, PREDICTOR_SLOT_MINUTES_COUNT, PREDICTOR_STEPS_COUNT
from sprawl.predictor.resources import RESOURCES
from sprawl.predictor.samples import MINUTE
from sprawl.util.decoding import prepared
from sprawl.worker.work import Call, Handler, Response

if TYPE_CHECKING:
    from sprawl.predictor.models import Floats
    from sprawl.predictor.serving import LoadedModel
    from sprawl.predictor.slot_models import SlotModels

_log: Final = logging.getLogger("sprawl.predictor")

# Candidate seasons in minutes: an hour, a day and a week.
_SEASON_LENGTHS_MINUTES: Final = (60, 1_440, 10_080)


class ModelRequest(msgspec.Struct, frozen=True):
    """Parameters of a train or forecast request. ``step_s`` is the sample interval, 1 or 60."""

    resource: str
    folder: str
    step_s: int
    now_ns: int

    @property
    def path(self) -> Path:
        """The path of the model file."""
        return Path(self.folder) / f"{self.resource}.onnx"


class _CpuThrottle:
    """Limits CPU usage by sleeping between short bursts of work."""

    def __init__(self, call: Call) -> None:
        self._call = call
        self._worked_s = time.thread_time()

    def rest(self) -> None:
        """Sleep for a multiple of the CPU time this thread used since the previous call."""
        self._call.rest(PREDICTOR_IDLE_FACTOR * (time.thread_time() - self._worked_s))
        self._worked_s = time.thread_time()


class PredictorWork:
    """Request handlers that share a cache of loaded models."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._models: dict[Path, LoadedModel] = {}
        self._slots_lock = threading.Lock()
        self._slot_models: SlotModels | None = None

    def handlers(self) -> Mapping[str, Handler]:
        """Return the handlers by request name."""
        return {
            "predictor.train": self.train,
            "predictor.forecast": self.forecast,
            "predictor.peaks": self.forecast_peaks,
        }

    def train(self, call: Call) -> Response:
        """Train and cache a model, and return its metadata."""
        request, series = _read(call)
        from sprawl.predictor import serving
        from sprawl.predictor.training import train_model

        data = train_model(
            request.resource,
            series,
            request.step_s,
            _SEASON_LENGTHS_MINUTES,
            request.now_ns,
            _CpuThrottle(call).rest,
        )
        model = serving.LoadedModel(data)
        # Do not save warm-up models: they are cheap to retrain and could overwrite one trained on
        # days of data.
        if request.step_s == MINUTE:
            _try_save(request.path, data)
        with self._lock:
            self._models[request.path] = model
        return Response(model.metadata)

    def forecast(self, call: Call) -> Response:
        """Return the per-step ``forecast``, ``lower`` and ``upper``, and the model's metadata."""
        request, series = _read(call)
        import numpy as np

        from sprawl.predictor import serving
        from sprawl.predictor.selection import fill_gaps

        with self._lock:
            model = self._models.get(request.path)
            if model is None:
                model = self._models[request.path] = serving.load(request.path)
        metadata = model.metadata
        if (metadata.get("resource"), metadata.get("step_s")) != (
            request.resource,
            str(request.step_s),
        ):
            raise ModelDamaged(
                f"{request.path} does not match the resource or {request.step_s} s step"
            )
        if len(series) < model.length or not np.isfinite(series).any():
            raise ModelDamaged(f"{request.path} needs {model.length} values")
        middle, lower, upper = model.forecast(fill_gaps(series))
        assert len(middle) == PREDICTOR_STEPS_COUNT
        return Response(
            {
                "forecast": middle.tolist(),
                "lower": lower.tolist(),
                "upper": upper.tolist(),
                "metadata": model.metadata,
            }
        )

    def forecast_peaks(self, call: Call) -> Response:
        """Return each slot's peak, or 0. The body has each slot's minutes and quarter hours."""
        request = msgspec.convert(call.members, prepared(_PeaksRequest))
        _limit_blas_threads()
        import numpy as np

        from sprawl.predictor.slot_models import SlotModels

        slots = request.slots
        rows = np.frombuffer(call.body, np.float32).astype(np.float64).reshape(len(slots), -1)
        rows[rows < 0] = np.nan
        minutes, quarters = (
            dict(zip(slots, part, strict=True))
            for part in np.hsplit(rows, [PREDICTOR_SLOT_MINUTES_COUNT])
        )
        with self._slots_lock:
            models = self._slot_models = self._slot_models or SlotModels()
            peaks = models.peaks(minutes, quarters, request.minute, _CpuThrottle(call).rest)
        return Response({"peaks": [round(peaks.get(slot, 0.0)) for slot in slots]})


class _PeaksRequest(msgspec.Struct, frozen=True):
    slots: list[int]
    minute: int


def _limit_blas_threads() -> None:
    """Avoid idle BLAS threads. Must be called before numpy is imported."""
    os.environ["OPENBLAS_NUM_THREADS"] = "1"


def _try_save(path: Path, data: bytes) -> None:
    from sprawl.predictor.serving import save

    try:
        save(path, data)
    except StorageFull as error:
        # The model stays available in memory until the worker exits.
        _log.warning("%s", error.detail)


def _read(call: Call) -> tuple[ModelRequest, Floats]:
    request = msgspec.convert(call.members, prepared(ModelRequest))
    assert request.resource in RESOURCES
    _limit_blas_threads()
    import numpy as np

    return request, np.frombuffer(call.body, np.float32).astype(np.float64)


def handlers() -> Mapping[str, Handler]:
    """Create the handlers. Called once when the worker starts."""
    return PredictorWork().handlers()
