"""A node whose page reads wait, after locating their data, while the file ``$HOLD_READS`` exists."""

import os
import time
import traceback
from pathlib import Path

from sprawl.log.store.files.file_store import FileStore


def hold_reads():
    """Patch the store. A read that waits writes to the file."""
    if "HOLD_READS" not in os.environ:
        return
    with_extents, path = FileStore.with_extents, Path(os.environ["HOLD_READS"])

    def with_held_read(self, ranges, read):
        def wait_and_read(reader):
            callers = (frame.name for frame in traceback.extract_stack())
            if "read_page" in callers and path.exists():
                path.write_text("waiting")
                while path.exists():
                    time.sleep(0.02)
            return read(reader)

        return with_extents(self, ranges, wait_and_read)

    FileStore.with_extents = with_held_read


if __name__ == "__main__":
    from sprawl.cli.node import main

    hold_reads()
    raise SystemExit(main())
