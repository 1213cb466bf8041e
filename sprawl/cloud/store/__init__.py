"""Access to the object store: S3, a local directory, credentials and the key layout.

Start with ``objects``, the interface. A node calls it through ``client``. ``layout`` has the object
keys, ``s3`` the operations, ``s3_client`` the requests, and ``s3_transport`` the TLS and retry rules.
"""
