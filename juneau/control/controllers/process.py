"""The controller process: leader election, the health port, and the manager, which only the leader runs."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final
from uuid import uuid4

from aiohttp import web

from juneau.control.api.cluster_settings import Installation
from juneau.control.api.resources import Resource
from juneau.control.controllers.bootstrap import CONTROLLERS, bootstrap, check_settings, initial_objects
from juneau.control.controllers.leader_election import ElectionTimings, LeaderElection
from juneau.control.controllers.manager import Manager
from juneau.control.controllers.metrics import ControllerMetrics
from juneau.control.controllers.pods_outside_subnet import PodsOutsideSubnet
from juneau.control.controllers.readiness_events import ConditionEventRecorder
from juneau.control.http_connection_limits import RUNNER_OPTIONS, ConnectionQuota, QuotaListener
from juneau.control.store import cached_objects
from juneau.control.store.api_requests import Connection
from juneau.control.store.client import ApiStore
from juneau.control.store.informer import Informer
from juneau.control.store.interface import StoreError

log = logging.getLogger(__name__)

LEASE: Final = "juneau-controller"
_RETRY_S: Final = 2.0
CONNECTIONS: Final = 256
_MAX_BUFFERED_BYTES: Final = 1 << 20
"""The most bytes that the connections to the port for probes and metrics may have buffered together."""
_METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"


async def run(
    connection: Connection,
    installation: Installation,
    namespace: str,
    timings: ElectionTimings | None = None,
    *,
    health_port: int = 0,
) -> None:
    """Run until cancelled. Raise LeadershipLost if this process loses the Lease while it leads; then it must
    exit.

    `namespace` is that of the Lease. Probes and metrics are served at `health_port`, unless it is 0.
    """
    # This comes before the first probe, so that a rollout with wrong settings keeps the working replicas.
    await check_settings(installation)

    identity = f"{socket.gethostname()}_{uuid4()}"
    metrics = ControllerMetrics()
    store = ApiStore(connection, trim_pod=cached_objects.for_controller)
    async with store, _answering_probes(health_port, metrics):

        async def run_as_leader() -> None:
            await _bootstrap_with_retries(store, installation)
            events = ConditionEventRecorder(connection, identity)
            pods_outside = PodsOutsideSubnet(connection, identity)
            metrics.add(pods_outside)

            def on_change(old: Resource | None, new: Resource | None) -> None:
                events.on_change(old, new)
                pods_outside.on_change(old, new)

            async with asyncio.TaskGroup() as group:
                manager = Manager(store, CONTROLLERS, installation, on_change)
                metrics.lead(manager)
                group.create_task(manager.run())
                group.create_task(_keep_initial_objects(store, installation, manager.informer))
                group.create_task(events.run())
                if installation.restricts_placement and installation.deletes_pods_outside_subnet:
                    group.create_task(pods_outside.keep_deleting())

        await LeaderElection(connection, namespace, LEASE, identity, timings).lead(run_as_leader)


@asynccontextmanager
async def _answering_probes(port: int, metrics: ControllerMetrics) -> AsyncIterator[None]:
    """Serve probes and metrics at `port` while the context is open, or nothing if `port` is 0.

    Every probe succeeds. A response shows that the event loop runs, so a replica that waits to lead is
    healthy too.
    """

    async def answer_probe(_: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def answer_scrape(_: web.Request) -> web.Response:
        return web.Response(body=metrics.text(), headers={"Content-Type": _METRICS_TYPE})

    quota = ConnectionQuota(CONNECTIONS, _MAX_BUFFERED_BYTES, keep_alive=False)
    listener = QuotaListener(lambda _: quota)
    app = web.Application(middlewares=[listener.middleware])
    app.router.add_get("/metrics", answer_scrape)
    app.router.add_route("*", "/{path:.*}", answer_probe)
    runner = web.AppRunner(app, access_log=None, **RUNNER_OPTIONS)
    await runner.setup()
    assert runner.server is not None
    try:
        if port:
            await listener.listen(runner.server, None, port, reuse_port=False)
        yield
    finally:
        listener.close()
        await runner.cleanup()


async def _bootstrap_with_retries(store: ApiStore, installation: Installation) -> None:
    """Create Vpc `default` and the other initial objects, and retry until that succeeds. It needs the
    webhooks, which may start later.
    """
    while True:
        try:
            return await bootstrap(store, installation)
        except StoreError as error:
            log.warning("%s", error)
            await asyncio.sleep(_RETRY_S)


async def _keep_initial_objects(store: ApiStore, installation: Installation, informer: Informer) -> None:
    """Check every 2 seconds, until cancelled, whether an initial object such as Vpc `default` or a pool of
    ids is missing, and create it again. Users can delete a pool of ids while it is unused.
    """
    keys = [resource.key for resource in initial_objects(installation)]
    await informer.wait_synced()
    while True:
        await asyncio.sleep(_RETRY_S)
        if any(informer.objects.at(key) is None for key in keys):
            await _bootstrap_with_retries(store, installation)
