"""Keep the disk from filling: upload earlier, at full speed, and slow publishers down.

Start with ``monitor``.
"""
