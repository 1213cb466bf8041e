"""Types of request and response bodies, from which msgspec generates the OpenAPI schemas.

Class names and docstrings appear in ``/openapi.json``, so renaming a class changes generated clients.
"""
