"""Runs with the package of release 129327f, on the store at the socket `sys.argv[1]`.

Prints the NATGateways that a node of that release serves: first under today's controller, then under its own.
"""

import asyncio
import sys
from pathlib import Path

from juneau.control.api.installation import Installation
from juneau.control.controllers.gateway import NATGatewayController
from juneau.control.store.connection import SocketConnection
from juneau.node.features.gateway import Gateway
from juneau.node.sync.views import view

from juneau.control.api.resources import NATGateway
from juneau.control.controllers.manager import Manager
from juneau.control.store.client import ApiStore


async def main():
    async with ApiStore(SocketConnection(Path(sys.argv[1]))) as store:
        manager = Manager(store, [NATGatewayController], Installation())
        watching, objects = asyncio.create_task(manager.informer.run()), manager.informer.objects
        await manager.informer.wait_synced()
        print(*view(objects).all(Gateway))
        for gateway in objects.all(NATGateway):
            await manager.controllers["NATGateway"].reconcile(gateway)
        print(*view(objects).all(Gateway))
        watching.cancel()


asyncio.run(main())
