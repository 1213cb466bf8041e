"""A standalone node that commits its first upload, and never commits a later one."""

import asyncio
import sys
from unittest import mock

from sprawl.cli.node import main
from sprawl.cloud.upload.steps import UploadSteps

_commit = UploadSteps._commit_locally


async def _commit_once(steps, windows):
    if steps._recorder.commits_count:
        await asyncio.Event().wait()
    await _commit(steps, windows)


mock.patch.object(UploadSteps, "_commit_locally", _commit_once).start()

if __name__ == "__main__":
    sys.exit(main())
