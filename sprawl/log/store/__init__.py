"""Write and read the bytes of the log: the journal, LMDB and the commit thread.

Start with ``log_store`` for what is stored, and ``committer`` for how it is written.
"""
