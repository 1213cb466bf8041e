"""The tables of topic settings (``topic``) and subscription settings (``subscription``).

The HTTP schemas, the options of ``sprawlctl`` and Kafka's topic configs are built from them at
import time. ``scripts/reference.py`` writes the custom resources and the tables of the guides.
``tests/unit/configs`` checks the clients and the console's forms against them.

``sprawl.settings`` has the settings of a node.
"""
