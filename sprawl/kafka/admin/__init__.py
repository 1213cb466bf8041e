"""Kafka's topic and configuration APIs.

Each operation is an in-process HTTP request with the caller's rights. It therefore works through
any node, and gets the validation, access rules and audit record of the HTTP API.
"""
