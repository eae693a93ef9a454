"""Headless Chromium, and the status page of a lab."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from selenium import webdriver

from tests.lab.labcli import LabCli

_ONLY_LOOPBACK = "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"


class Browser(webdriver.Chrome):
    def __init__(self) -> None:
        options = webdriver.ChromeOptions()
        options.binary_location = "/usr/bin/chromium"
        for argument in ("--headless", "--no-sandbox", "--disable-dev-shm-usage", *_ONLY_LOOPBACK):
            options.add_argument(argument)
        super().__init__(options=options, service=webdriver.ChromeService("/usr/bin/chromedriver"))

    def texts(self, selector: str) -> Any:
        """Return the visible text of each of these elements. It is one step, because the page changes."""
        script = "return [...document.querySelectorAll(arguments[0])].map((each) => each.innerText)"
        return [" ".join(text.split()) for text in self.execute_script(script, selector)]

    def emulate(self, scheme: str, width: int, height: int = 900) -> None:
        media = {"features": [{"name": "prefers-color-scheme", "value": scheme}]}
        self.execute_cdp_cmd("Emulation.setEmulatedMedia", media)
        screen = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)


@contextmanager
def status_page(lab: LabCli) -> Iterator[str]:
    """Run `juneau status-page`. Yield the address that it prints."""
    with lab.start("status-page", "--port=0") as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().strip()
        finally:
            process.terminate()
