"""Asks the workers what their services are working on: for `juneau tasks`, `services` and the metrics."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable
from typing import Any

from juneau.base.package_env import normalized
from juneau.base.time_slices import paced
from juneau.node.node import Node
from juneau.node.workers.channel_to_worker import NoAnswer
from juneau.services.framework import QuestionError
from juneau.worker_protocol import task_rows
from juneau.worker_protocol.task_rows import Row


async def answer(node: Node, package: str = "", vpc: str = "") -> list[Row]:
    """Return the rows of `juneau tasks`, of all packages or of one. A worker that does not respond gets a row
    with only "package" and "error".

    Raise QuestionError if the node has no such package, or a lab no such VPC.
    """
    if vpc and vpc not in node.view.vpcs and not node.view.only_used:  # a cluster's node may not know it
        raise QuestionError(f"there is no VPC {vpc} (VPCs: {', '.join(sorted(node.view.vpcs)):.500})")

    built_in = node.workers.built_in
    workers = [*node.workers.third_party, *([built_in] if built_in else [])]
    packages = {worker: re.sub(r"#\d+$", "", worker.name) for worker in workers}  # see `Shard.worker_name`
    if package:
        workers = [worker for worker in workers if normalized(packages[worker]) == normalized(package)]
        if not workers:
            known = ", ".join(sorted(set(packages.values())))
            raise QuestionError(f"this node has no package {package} (it has {known})")

    asking = (_rows_of(packages[worker], worker.diagnostics.ask("tasks", vpc)) for worker in workers)
    return [row for rows in await asyncio.gather(*asking) for row in rows]


async def _rows_of(package: str, response: Awaitable[list[Any]]) -> list[Row]:
    try:
        rows = [task_rows.checked_row(row) async for row in paced(await response)]
    except NoAnswer as error:
        return [{"package": package, "error": str(error)}]
    return [row | {"package": package} async for row in paced(rows) if row is not None]


async def in_progress(node: Node) -> dict[tuple[str, str], tuple[int, float]]:
    """Return the number of running requests and handlers, and the age of the oldest in seconds, by the names
    of the service and the Subnet.
    """
    found: dict[tuple[str, str], tuple[int, float]] = {}
    for rows in (await node.workers.ask("in progress")).values():
        async for row in paced(rows or ()):
            match row:
                case {"service": str(service), "subnetId": int(subnet_id), "count": int(count)}:
                    subnet = node.view.subnet_by_vni.get(subnet_id)
                    if subnet is not None and task_rows.number(count):
                        found[service, subnet.name] = count, task_rows.number(row.get("ageSeconds")) or 0
    return found
