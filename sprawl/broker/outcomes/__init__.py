"""Pass the outcomes of delivery attempts to their destinations. Start with ``writer``.

``history`` and ``replies`` are destinations, and ``dead_letters.writer`` stores the dead letters.
``losses`` reports what was dropped. See ``docs/design/outcomes.md``.
"""
