"""The connection to the API server of a cluster.

The `kubernetes` package does the authentication and TLS.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Self

from aiohttp import ClientResponse, ClientSession, ClientSSLError, ClientTimeout, TCPConnector
from kubernetes.aio import config
from kubernetes.aio.client import ApiClient, Configuration

from juneau.control.store.api_requests import JSON, Connection
from juneau.control.store.dead_connections import MonitoredSockets
from juneau.control.store.interface import StoreError
from juneau.control.store.proxy_choice import choose_proxy

_HEARTBEAT: Final = "/livez", {"exclude": "etcd"}
"""The path and query of the heartbeat. It needs no RBAC permission, and API Priority and Fairness does not
queue it.
"""
_READ_BYTES: Final = 2**21


class ClusterConnection(Connection):
    def __init__(self, kubeconfig: Path | None = None) -> None:
        """Without `kubeconfig`, a Pod uses its ServiceAccount, and other processes what kubectl would use."""
        self._kubeconfig = kubeconfig

    async def __aenter__(self) -> Self:
        configuration = type.__call__(Configuration)  # the class itself would return a copy of a global one
        await self._load(configuration)
        configuration.disable_strict_ssl_verification = True  # like kubectl: old clusters need it
        self.where = configuration.host
        if not configuration.proxy:  # a kubeconfig's `proxy-url` takes precedence
            _set_proxy(configuration)
        self._client = ApiClient(configuration)
        self._heartbeat_client = ApiClient(configuration)
        sockets = MonitoredSockets()
        for client in (self._client, self._heartbeat_client):
            client.user_agent = "juneau"
            connector = TCPConnector(ssl=self._client.rest_client.ssl_context, socket_factory=sockets.make)
            client.rest_client.pool_manager = ClientSession(connector=connector, read_bufsize=_READ_BYTES)
        self._guard = asyncio.create_task(sockets.guard(self._beat, self.where), name="heartbeat")
        return self

    async def __aexit__(self, *_: object) -> None:
        self._guard.cancel()
        await asyncio.wait([self._guard])
        await self._heartbeat_client.close()
        await self._client.close()

    async def _beat(self) -> None:
        """Send a heartbeat request, and wait for any response, even one with an error status."""
        sent = _call(self._heartbeat_client, "GET", *_HEARTBEAT, None, {"Accept": JSON}, ClientTimeout())
        async with await sent as response:
            await response.read()

    async def _load(self, configuration: Any) -> None:
        try:
            if self._kubeconfig is None and "KUBERNETES_SERVICE_HOST" in os.environ:
                config.load_incluster_config(configuration)
            else:
                file = str(self._kubeconfig) if self._kubeconfig else None
                await config.load_kube_config(file, client_configuration=configuration, persist_config=False)
        except (config.ConfigException, OSError, ValueError) as error:
            name = self._kubeconfig or "KUBECONFIG or ~/.kube/config"
            raise StoreError(f"read {name}: {error} (give --kubeconfig FILE)") from error

    async def _send(
        self,
        method: str,
        path: str,
        query: Mapping[str, str],
        body: Any,
        headers: Mapping[str, str],
        timeout: ClientTimeout,
    ) -> ClientResponse:
        async def attempt() -> ClientResponse:
            return await _call(self._client, method, path, query, body, headers, timeout)

        try:
            response = await attempt()
        except ClientSSLError:
            await self._renew()
            return await attempt()
        if response.status != 401:
            return response
        response.release()
        await self._renew()
        return await attempt()

    async def _renew(self) -> None:
        """Read the credentials again, because tokens and certificates are replaced at run time."""
        configuration = self._client.configuration
        context = self._client.rest_client.ssl_context
        await self._load(configuration)
        if configuration.ssl_ca_cert:
            context.load_verify_locations(configuration.ssl_ca_cert)
        if configuration.cert_file:
            context.load_cert_chain(configuration.cert_file, configuration.key_file)


def _set_proxy(configuration: Any) -> None:
    try:
        proxy = choose_proxy(configuration.host, os.environ)
    except ValueError as error:
        raise StoreError(f"connect to {configuration.host}: {error} (or list it in no_proxy)") from error
    if proxy is None:
        return

    # aiohttp's errors quote the proxy's URL, so the password goes into a header.
    host = f"[{proxy.host}]" if ":" in proxy.host else proxy.host
    configuration.proxy = f"http://{host}:{proxy.port}"
    configuration.proxy_headers = {name.decode(): value.decode() for name, value in proxy.headers}


async def _call(
    client: Any,
    method: str,
    path: str,
    query: Mapping[str, str],
    body: Any,
    headers: Mapping[str, str],
    timeout: ClientTimeout,
) -> ClientResponse:
    # The body is JSON already. `param_serialize` would copy it, value by value.
    _, url, all_headers, _, _ = await client.param_serialize(
        method,
        path,
        query_params=list(query.items()),
        header_params=dict(headers),
        auth_settings=["BearerToken"],
    )
    answer = await client.call_api(method, url, all_headers, body, _request_timeout=timeout)
    response: ClientResponse = answer.response
    return response
