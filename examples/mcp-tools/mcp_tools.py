"""An MCP server whose tool knows the calling Pod, without a credential."""

from mcp.server.mcpserver import Context, MCPServer

from juneau.services import VpcService, pod_of


async def whoami(context: Context) -> str:
    """Name the Pod that calls, and its VPC."""
    request = context.request_context.request
    pod = pod_of(request)
    if pod is None:
        raise PermissionError("unknown caller")
    return f"{pod.namespace}/{pod.name} in VPC {request.state.vpc}"


def create_app():  # a function, because the SDK's application cannot start twice
    server = MCPServer("tools")
    server.add_tool(whoami)
    # With its default `host`, the SDK answers 421 to all but localhost.
    # Without sessions, a client does not notice when a new worker takes over.
    return server.streamable_http_app(host="0.0.0.0", stateless_http=True)


class Tools(VpcService, app=create_app):
    pod_env = {"MCP_URL": "http://{address}:8000/mcp"}
