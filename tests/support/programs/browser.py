"""Run headless Chromium through Selenium, with background networking off."""

import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from tests.support.needs import chromedriver, chromium

if TYPE_CHECKING:
    from selenium.webdriver import Chrome

_FLAGS = (
    "--headless=new --disable-gpu --disable-quic --no-first-run --disable-dev-shm-usage "
    "--disable-background-networking --disable-component-update --disable-sync --mute-audio"
)


@contextmanager
def open_browser(profile: Path, *flags: str, loopback_host: str = "") -> Iterator[Chrome]:
    """Start a browser that keeps its data in the empty directory ``profile``.

    No name resolves except localhost and ``loopback_host``, which is not a secure context.
    """
    from selenium.webdriver import Chrome, ChromeOptions
    from selenium.webdriver.chrome.service import Service

    binary, driver = chromium(), chromedriver()
    assert binary is not None and driver is not None
    options = ChromeOptions()
    options.binary_location = binary
    for flag in (*_FLAGS.split(), *flags):
        options.add_argument(flag)
    options.add_argument(f"--user-data-dir={profile}")
    alias = f"MAP {loopback_host} 127.0.0.1, " if loopback_host else ""
    options.add_argument(
        f"--host-resolver-rules={alias}MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1"
    )
    if os.geteuid() == 0:
        options.add_argument("--no-sandbox")
    with Chrome(options=options, service=Service(executable_path=driver)) as browser:
        browser.set_script_timeout(90)
        yield browser
    del browser
    gc.collect()
