"""The node that the tests of tasks share."""

from tests.contract.conftest import node

__all__ = ["node"]  # fixtures
