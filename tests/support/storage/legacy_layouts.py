"""Write the older subscription layouts that nodes must still read and upgrade."""

from unittest.mock import patch

from sprawl.delivery import ownership
from sprawl.delivery.ownership import Ownership


class LegacyOwnership(Ownership):
    """Starts an unused cluster in the layout that ``initial_layout`` returns.

    ``coordinator`` keeps all subscriptions in slot 0, and ``slots`` puts each in the slot of its
    name. ``sharded`` is the current layout.
    """

    @staticmethod
    def initial_layout():
        return "sharded"

    async def _upgrade_layout(self):
        """Leave the upgrade to the test for as long as this node stores every slot."""
        if not all(map(self._replicas.stores, ownership._ALL)):
            await super()._upgrade_layout()

    async def begin_if_unused(self):
        if self.initial_layout() == "coordinator":
            return self._is_closed
        if self.initial_layout() == "sharded" or not self._is_unused():
            return await super().begin_if_unused()
        if self._led is None:
            await self._note(is_sharded=False)
        if self._is_unused():
            with patch.object(self, "_write_sharded_marker"):
                self._close()
        return self._led is not None
