"""Pure-Python versions of the compiled code that the client uses.

``sprawl.client.backend`` selects them when the extensions are not installed.
``tests/unit/client/test_pure.py`` compares each module with its compiled counterpart.
"""
