"""Build the predictor."""

import logging
from pathlib import Path
from typing import TYPE_CHECKING

from sprawl.node.wiring.context import NodeContext
from sprawl.node.wiring.storage import Storage
from sprawl.settings.table import TABLE

if TYPE_CHECKING:
    from sprawl.cloud.tier import CloudTier
    from sprawl.predictor.predictor import Predictor


def build_predictor(
    context: NodeContext, storage: Storage, cloud: CloudTier | None
) -> Predictor | None:
    """Build the predictor if it is enabled. Its worker process starts on demand."""
    settings, view, engine = context.settings, context.view, storage.engine
    if not settings.enable_ai:
        return None
    from sprawl.node.wiring.capacity import build_capacity_monitor
    from sprawl.predictor.growth import Growth, appended_bytes
    from sprawl.predictor.predictor import WORK_MODULE, Predictor
    from sprawl.predictor.scaling import Scaling
    from sprawl.predictor.thresholds import ROWS
    from sprawl.predictor.topics import TopicRates
    from sprawl.worker.work import SPARE

    if settings.ai_debug:
        logging.getLogger("sprawl.predictor").setLevel(logging.DEBUG)
    worker = context.platform.new_worker(
        WORK_MODULE, spawn=context.tasks.start, clock=view.clock, share=SPARE
    )
    given = {
        name: getattr(settings, name) for name in ROWS if name in TABLE and settings.is_given(name)
    }
    sources = {settings.origin(name).source for name in given}
    scaling = Scaling(
        given,
        next((source for source in ("environment", "file") if source in sources), "default"),
        file=Path(settings.ai_config_file) if settings.ai_config_file else None,
        reload_s=settings.config_reload_interval,
        now_ns=view.now_ns,
    )
    growth = Growth(lambda: appended_bytes(engine.stats()["counters"]))
    if storage.disk is not None:
        storage.disk.use_forecast(lambda: growth.ahead_bytes)
    return Predictor(
        worker,
        context.directory.path / "predict",
        scaling,
        TopicRates(engine.activity),
        growth,
        now_ns=view.now_ns,
        capacity=build_capacity_monitor(context, storage, cloud),
    )
