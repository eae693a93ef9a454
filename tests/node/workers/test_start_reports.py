"""What the daemon learns of a service whose start fails."""

import json
from unittest.mock import Mock

import pytest

from juneau.model.ids import Protocol, ServiceId
from juneau.node.workers.service_process_handle import ProcessHandle
from juneau.node.workers.service_starts import ServedPort, ServiceStarts
from juneau.services import Registry, VirtualService
from juneau.worker.host.service_manager import ServiceManager
from juneau.worker.members import id_of
from juneau.worker.process.service_runner import ServiceRunner
from juneau.worker_protocol.messages import REPORTS
from tests.services.service_fakes import FakeMaps, FakeStack, subnet, view


class Shop(VirtualService):
    offset = 3
    is_broken = True

    async def start(self):
        if self.is_broken:
            raise RuntimeError("no database")


@pytest.mark.parametrize("built_in_id", [ServiceId.DNS, None], ids=["built-in", "third-party"])
async def test_the_daemon_knows_a_failure_until_the_service_runs(built_in_id):
    shop = Shop()
    shop._juneau_built_in_id = built_in_id
    service_id = id_of(shop)
    host = ServiceManager(Registry(FakeMaps(), lambda vpc_id: FakeStack()), [shop])
    cluster = view(subnet("a-net", "a", 100))
    served_before = [ServedPort(service_id, 1, Protocol.TCP, 80)]

    handle = Mock(starts=ServiceStarts())
    runner = Mock(host=host, _reported_starts={})
    runner._tell = lambda report: ProcessHandle._handle(
        handle, REPORTS.from_json(json.loads(json.dumps(REPORTS.to_json(report))))
    )

    await host.update(cluster)
    ServiceRunner._report_starts(runner)
    assert handle.starts.errors_for_all_vpcs() == ("start shop: no database",)
    assert handle.starts.needed_for(served_before) == {"start shop: no database"}

    shop.is_broken = False
    await host.update(cluster)
    ServiceRunner._report_starts(runner)
    assert handle.starts.errors_for_all_vpcs() == ()
    assert handle.starts.needed_for(served_before) == set()
    await host.close()
