"""The process-wide objects from which every component is built."""

from msgspec import Struct

from sprawl.node.data.directory import Directory
from sprawl.node.platform import HOST, Platform
from sprawl.node.tasks import Tasks
from sprawl.node.view import LiveView
from sprawl.settings import Settings


class NodeContext(Struct, frozen=True):
    """The parts of a node that exist before its components."""

    settings: Settings
    view: LiveView
    tasks: Tasks
    directory: Directory
    platform: Platform = HOST

    @property
    def seeds(self) -> tuple[str, ...]:
        """The addresses through which this node looks for its cluster."""
        return tuple(self.directory.seeds(self.settings.seeds))
