"""Counts for each VPC how often its Pods have posted a name."""

import collections
from typing import Annotated

import fastapi
import pydantic

from juneau.services import ServiceSettings, VpcService, pod_of

app = fastapi.FastAPI()  # all VPCs share it, its lifespan and every global


class TallySettings(ServiceSettings):
    step: Annotated[int, pydantic.Field(ge=1)] = 1
    """How much each request adds to its name."""


class Tally(VpcService, app=app):  # each VPC gets an object of its own
    name = "tally"
    settings_class = TallySettings
    pod_env = {"TALLY_URL": "http://{address}:8000"}

    async def start(self) -> None:
        self.counts = collections.Counter[str]()


@app.post("/counts/{name}")
async def count(name: str, request: fastapi.Request) -> int:
    service: Tally = request.state.service  # the object of the caller's VPC
    if pod_of(request) is None:
        raise fastapi.HTTPException(403, "unknown caller")
    if len(name) > 100 or (name not in service.counts and len(service.counts) >= 10_000):
        raise fastapi.HTTPException(400, "too long, or too many names")  # or one Pod could fill the memory

    service.counts[name] += service.settings_of(service.vpc).step
    return service.counts[name]
