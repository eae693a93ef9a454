"""Runs with the package of release 0.6.0, on the store at the socket `sys.argv[1]`.

Runs its controllers until nothing changes, and prints the NATGateways that its nodes then serve.
"""

import asyncio
import sys
from pathlib import Path

from juneau.control.api.cluster_settings import Installation
from juneau.control.controllers.bootstrap import CONTROLLERS
from juneau.control.controllers.manager import Manager
from juneau.control.store.api_requests import SocketConnection
from juneau.control.store.client import ApiStore
from juneau.model.cluster import ClusterView
from juneau.node.features.nat_gateway_allowlists import Gateway
from juneau.node.sync import view_builder


async def main():
    async with ApiStore(SocketConnection(Path(sys.argv[1]))) as store:
        manager = Manager(store, CONTROLLERS, Installation())
        running = asyncio.create_task(manager.run())
        await manager.informer.wait_synced()

        seen = None
        while seen != manager.informer.seen:
            seen = dict(manager.informer.seen)
            await manager.settled(lambda kind: 0)
            await asyncio.sleep(0.5)

        view = ClusterView()
        await view_builder.fill(view, manager.informer.objects)
        print(*sorted(view.all(Gateway)))
        running.cancel()


asyncio.run(main())
