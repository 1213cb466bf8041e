"""Object stores for tests.

``servers`` runs MinIO, s3s and moto, and ``tier`` has the fixtures that connect a node to them.
``s3_proxy`` injects faults, and ``queries`` reads a bucket without a node.
"""
