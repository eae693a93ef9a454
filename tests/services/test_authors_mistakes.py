"""A type checker or a message names the mistakes that new authors make."""

import subprocess
import sys

import pytest

from juneau.services import LoadError, ServiceError, load_service
from juneau.worker.host.service_checks import check
from juneau.worker.load import load_services, own_services
from tests.docs.doc_blocks import ROOT

WITH_TYPOS = """
import asyncio
from juneau.services import ServiceSettings, Vpc, VpcService, pod_of

class ShopSettings(ServiceSettings):
    price: int = 1

class Shop(VpcService, app=print):
    settings_class = ShopSettings

    async def handle_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        print(self.settings_of(self.vpc).price, self.settings_of(self.vpc).prize)
        if pod := pod_of(writer):
            print(pod.namespace, pod.namspace)

class WithoutSettings(VpcService):
    async def serve(self, vpc: Vpc) -> None:
        print(self.settings_of(vpc).enabled)
"""


@pytest.mark.slow
def test_mypy_finds_a_typo_in_a_setting_or_the_pod(tmp_path):
    pytest.importorskip("mypy")
    (tmp_path / "shop.py").write_text(WITH_TYPOS)
    command = [sys.executable, "-m", "mypy", tmp_path / "shop.py"]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True).stdout

    assert '"ShopSettings" has no attribute "prize"' in output
    assert '"PodIdentity" has no attribute "namspace"' in output
    assert output.count("shop.py:") == 2


def test_a_file_with_the_name_of_a_built_in_service(tmp_path):
    (tmp_path / "proxy.py").write_text("async def main(): pass")
    reference = f"{tmp_path}/proxy.py:main"
    message = r"'proxy' is the name of a built-in service \(rename your file"

    with pytest.raises(LoadError, match=message):
        load_services([reference])
    with pytest.raises(ServiceError, match=message):
        check([*own_services(), load_service(reference)])
