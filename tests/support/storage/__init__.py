"""The log without a node process.

Start with ``local.Storage``, an engine and its disk tier. ``copies`` replicates one to another,
``storage_nodes`` connects five, and ``corruption`` corrupts their files. ``files`` parses the
directory of a stopped node independently of the product.
"""
