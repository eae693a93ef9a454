"""The connection to the API server of a cluster.

The `kubernetes` package does the authentication and TLS.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Self
from urllib.request import getproxies

from aiohttp import ClientResponse, ClientSSLError, ClientTimeout
from kubernetes.aio import config
from kubernetes.aio.client import ApiClient, Configuration

from juneau.control.store.connection import Connection
from juneau.control.store.interface import StoreError


class ClusterConnection(Connection):
    def __init__(self, kubeconfig: Path | None = None) -> None:
        """Without `kubeconfig`: a Pod uses its ServiceAccount, and others what kubectl would use."""
        self._kubeconfig = kubeconfig

    async def __aenter__(self) -> Self:
        configuration = type.__call__(Configuration)  # the class itself would return a copy of a global one
        await self._load(configuration)
        configuration.disable_strict_ssl_verification = True  # like kubectl: old clusters need it
        # Otherwise aiohttp looks for a proxy and for ~/.netrc before each request, in another thread.
        configuration.client_session_kwargs = {"trust_env": bool(getproxies())}
        self.where = configuration.host
        self._client = ApiClient(configuration)
        self._client.user_agent = "juneau"
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._client.close()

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
        content_type: str,
        timeout: ClientTimeout,
    ) -> ClientResponse:
        async def attempt() -> ClientResponse:
            headers = {"Content-Type": content_type, "Accept": "application/json"}
            request = await self._client.param_serialize(
                method,
                path,
                query_params=list(query.items()),
                header_params=headers,
                body=body,
                auth_settings=["BearerToken"],
            )
            answer = await self._client.call_api(*request, _request_timeout=timeout)
            response: ClientResponse = answer.response
            return response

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
        """Read the files again: tokens and certificates are replaced while this process runs."""
        configuration, context = self._client.configuration, self._client.rest_client.ssl_context
        await self._load(configuration)
        if configuration.ssl_ca_cert:
            context.load_verify_locations(configuration.ssl_ca_cert)
        if configuration.cert_file:
            context.load_cert_chain(configuration.cert_file, configuration.key_file)
