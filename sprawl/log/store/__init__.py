"""Store the log: its bytes, the window indexes and the state records.

Start with ``log_store``, which opens the three parts: ``payloads``, ``index_store`` and
``state_store``. ``committer`` is the thread that writes them, and small commits reach the
``journal`` first. Only this package imports lmdb or knows how payloads are laid out.

``log_writer`` passes commits to native code, and ``files`` implements ``payloads``.
``unused_pages`` erases deleted values from LMDB's data file.
"""
