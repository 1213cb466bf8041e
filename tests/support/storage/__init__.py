"""The log without a node process.

Start with ``local.Storage``, an engine and its disk tier. ``copies`` replicates one to another,
``storage_nodes`` connects five, ``corruption`` corrupts their indexes and ``payloads`` their log
bytes. ``files`` parses the directory of a stopped node independently of the product.
"""
