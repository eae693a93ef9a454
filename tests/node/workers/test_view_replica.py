"""A process of services applies one tenant's large change in steps."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

from juneau.model.change_impact import SUBNETS_AT_ONCE
from juneau.worker.process.view_replica import ViewReplica
from juneau.worker_protocol.messages import ViewFields
from tests.node.node_fakes import view_of
from tests.timing.waiting import until


async def test_a_small_change_overtakes_the_subnets_of_another_vpc():
    view, reports = view_of(300), []
    host = Mock(view=view, update=AsyncMock())
    replica = ViewReplica(host, Mock(), reports.append)
    replica.add(("put", replace(view.vpcs["a"])))
    replica.add(("put", view.subnets["s1"]))
    task = asyncio.create_task(replica.run())
    assert await until(lambda: reports) == [2]
    task.cancel()
    steps = [set(call.args[1]) for call in host.update.call_args_list]
    assert steps[1] == {"s1"}
    assert max(map(len, steps)) == SUBNETS_AT_ONCE
    assert set().union(*steps) == {"s1", *view.subnets_by_vpc["a"]}


async def test_a_new_view_first_removes_the_vpcs_that_others_have_replaced():
    """The built-in services outlive a daemon. They drop a VPC's caches when no VPC has its id."""
    view, reports, ids_seen = view_of(3), [], []
    items = [replace(item, uid="new") if item is view.vpcs["a"] else item for item in view.items()]
    host = Mock(view=view, update=AsyncMock(), view_changed=lambda vpcs: ids_seen.append(set(view.vpc_by_id)))
    stacks = Mock(keep=lambda ids: ids_seen.append(set(ids)))
    replica = ViewReplica(host, stacks, reports.append)
    for change in (("view", ViewFields(view.tenancy)), ("items", items), ("synced",)):
        replica.add(change)
    task = asyncio.create_task(replica.run())
    await until(lambda: reports)
    task.cancel()
    assert ids_seen == [{2, 3}, {2, 3}, {1, 2, 3}]
