"""Serves the CNI plugin on a Unix socket: one message with the request, one with the plugin's output."""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import time
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from juneau.linux import unix_sockets
from juneau.node.cni import cni_spec_messages
from juneau.node.cni.cni_spec_messages import CniError, Request
from juneau.node.cni.pod_setup import Attachments

log = logging.getLogger(__name__)

_MAX_REQUEST: Final = 1 << 18
_REQUEST_S: Final = 5.0
_FINISH_S: Final = 5.0


class CniServer:
    def __init__(self, attachments: Attachments) -> None:
        self._attachments = attachments
        self._tasks: set[asyncio.Task[None]] = set()
        self._socket: socket.socket | None = None

    def start(self, path: Path, listener: socket.socket | None = None) -> None:
        """Accept requests at `path`, which only root can open.

        `listener` is a socket that already listens there, from another daemon's `detach`.
        """
        path.parent.mkdir(parents=True, exist_ok=True)
        if listener is None:
            listener = unix_sockets.listen(path)
        self._socket = listener
        asyncio.get_running_loop().add_reader(listener, self._accept, listener)

    async def detach(self) -> socket.socket | None:
        """Accept no more requests, and wait up to _FINISH_S for the running ones. Return the listening
        socket, which stays open, or None if there is none.
        """
        listener = self._socket
        self._socket = None
        if listener is not None:
            asyncio.get_running_loop().remove_reader(listener)
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=_FINISH_S)
        return listener

    async def stop(self) -> None:
        """Close the listening socket, unless it was detached, and cancel all requests. The container runtime
        retries ADD.
        """
        if self._socket is not None:
            asyncio.get_running_loop().remove_reader(self._socket)
            self._socket.close()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    def _accept(self, listener: socket.socket) -> None:
        with suppress(BlockingIOError):
            client, _ = listener.accept()
            client.setblocking(False)
            task = asyncio.create_task(self._serve(client), name="CNI request")
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _serve(self, client: socket.socket) -> None:
        """Read one request from a connection of the CNI plugin, send the answer, and close the connection."""
        with client:
            try:
                async with asyncio.timeout(_REQUEST_S):
                    data, descriptors = await _receive(client)
            except (OSError, TimeoutError) as error:
                log.warning("read a request of the CNI plugin: %r", error)
                return

            try:
                answer = await self._answer(data, descriptors)
            finally:
                for descriptor in descriptors:
                    os.close(descriptor)

            with suppress(OSError):  # the runtime has killed the plugin
                client.send(json.dumps(answer).encode())

    async def _answer(self, data: bytes, descriptors: list[int]) -> dict[str, Any]:
        """Parse and run a CNI request, and return the plugin's output. Any error becomes a CNI
        error result.
        """
        request = None
        try:
            request = cni_spec_messages.parse(data)
            return await self._carry_out(request, descriptors)
        except CniError as error:
            log.warning("CNI %s: %s (code %d)", request.command if request else "request", error, error.code)
            return cni_spec_messages.failure(error, request.version if request else "")
        except Exception as error:
            log.exception("%s", request)
            defect = CniError(
                cni_spec_messages.IO_FAILURE, f"defect in juneau's node daemon: {error!r} (see its log)"
            )
            return cni_spec_messages.failure(defect)

    async def _carry_out(self, request: Request, descriptors: list[int]) -> dict[str, Any]:
        """Run a CNI command, and return its result, which is empty for DEL and CHECK. Raises CniError."""
        match request.command:
            case "ADD" if descriptors:
                # The plugin passes the Pod's network namespace as a descriptor.
                netns = Path(f"/proc/self/fd/{descriptors[0]}")
                return await self._add(request, netns)
            case "DEL":
                await self._attachments.delete(request.container)
            case "CHECK":
                self._attachments.check(request)
            case _:
                text = f"CNI_COMMAND {request.command}: unknown, or the network namespace is missing"
                raise CniError(cni_spec_messages.BAD_ENVIRONMENT, text)
        return {}

    async def _add(self, request: Request, netns: Path) -> dict[str, Any]:
        """Handle CNI ADD: connect the Pod, or tell the plugin to delegate it to the cluster's own plugin."""
        began = time.monotonic()
        if request.lacks_annotations:
            # This container runtime does not pass the annotation with the Pod's Subnet, so ask the API
            # server.
            completed = await self._attachments.look_up(request)
            if completed is None:  # the Pod is in no VPC, so the cluster's own plugin connects it
                return {"delegate": True}
            request = completed

        result = await self._attachments.add(request, netns)
        log.info("%s is connected after %d ms", request.pod, (time.monotonic() - began) * 1000)
        return result


async def _receive(client: socket.socket) -> tuple[bytes, list[int]]:
    """Return a message and the file descriptors that came with it."""
    await unix_sockets.readable(client.fileno())
    data, descriptors, _, _ = socket.recv_fds(client, _MAX_REQUEST, 1)
    return data, descriptors
