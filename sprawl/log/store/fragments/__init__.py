"""The payload store that keeps log bytes in LMDB values, called fragments.

Only ``sprawl.log.store`` may import this package; other code uses ``PayloadStore``. Start with
``fragment_store``. ``encoding`` has the stored format, and ``rewrites`` plans changes to it.
"""
