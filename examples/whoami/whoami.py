"""Names the calling Pod. This file runs unchanged as a service and in a DaemonSet."""

from fastapi import FastAPI, HTTPException, Request

from juneau.services import VpcService
from juneau.services.caller_middleware import AsgiCallerMiddleware


def create_app():
    app = FastAPI()

    @app.get("/")
    async def whoami(request: Request):
        pod = request.state.pod
        if pod is None:
            raise HTTPException(403, "unknown caller")
        return f"{pod.namespace}/{pod.name}"

    return AsgiCallerMiddleware(app)


class Whoami(VpcService, app=create_app):
    """Pods reach it at whoami.juneau:8000."""
