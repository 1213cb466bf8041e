"""Load the ``sprawl`` package of ``sprawl-client``. The wheel installs this file as ``sprawl.py``.

Python prefers a package to a module in the same directory, so this file is unused while
``sprawl-node`` is installed next to it.
"""

import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path

# An editable install of sprawl-node comes later on the path, but must still take precedence.
_roots = [entry for entry in sys.path if Path(entry, "sprawl/node/__init__.py").is_file()]
_roots.append(str(Path(__file__).with_name("_sprawl_client")))
_spec = PathFinder.find_spec("sprawl", _roots)
if _spec is None or _spec.loader is None:
    raise ImportError(f"no sprawl package in {_roots[-1]}; reinstall sprawl-client")
sys.modules["sprawl"] = module_from_spec(_spec)
_spec.loader.exec_module(sys.modules["sprawl"])
