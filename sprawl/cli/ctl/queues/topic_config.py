"""The options of ``topic create`` and ``edit``, which are named as the arguments of ``Topics.put``."""

from sprawl.cli.ctl.queues.setting_options import setting_options
from sprawl.configs.topic import TOPIC_SETTINGS

config_options = setting_options(TOPIC_SETTINGS)
