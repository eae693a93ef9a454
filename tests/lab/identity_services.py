"""Services that tell callers who they are, on aiohttp, uvicorn and UDP. All credentials are invented."""

import json
import os
from dataclasses import asdict

import uvicorn
from aiohttp import web

from juneau.services import VirtualService

ROLES = "/latest/meta-data/iam/security-credentials/"


def describe(pod):
    return json.dumps(pod and asdict(pod))


async def asgi(scope, receive, send):
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body", "body": describe(scope["state"]["pod"]).encode()})


class Who(VirtualService):
    state_per_vpc = True
    udp_ports = (7,)

    def handle_udp(self, request, responder):
        return describe(request.pod).encode()

    async def serve(self, vpc):
        runner = web.ServerRunner(web.Server(self.http, access_log=None))
        await runner.setup()
        await web.TCPSite(runner, port=80).start()
        await uvicorn.Server(uvicorn.Config(asgi, "0.0.0.0", 81, lifespan="off", log_config=None)).serve()

    async def http(self, request):
        pod = request.get_extra_info("pod")
        if request.path == "/":
            return web.Response(text=describe(pod))
        if request.path == "/secret":
            return web.Response(body=self.read_secret(request.query["key"]))
        credentials = {
            "AccessKeyId": f"invented-{pod.namespace}-{pod.service_account}",
            "SecretAccessKey": "invented",
            "Token": pod.uid,
            "Expiration": "2999-01-01T00:00:00Z",
        }
        answers = {
            "/worker": str(os.getuid()),
            "/subnet": request.get_extra_info("subnet"),
            "/latest/api/token": "invented",
            ROLES: pod.service_account,
            ROLES + pod.service_account: json.dumps(credentials),
        }
        return web.Response(text=answers[request.path])
