from mcp import Client
from mcp_tools import Tools

from juneau.testing.services import ServiceNetwork


async def whoami():
    async with Client("http://tools:8000/mcp") as client:
        result = await client.call_tool("whoami")
        return result.content[0].text


def test_the_tool_tells_apart_two_pods_with_one_address():
    with ServiceNetwork(Tools) as net:
        ann = net.pod("blue", name="ann")
        bob = net.pod("green", name="bob")
        assert net.run(whoami(), on=ann) == "default/ann in VPC blue"
        assert net.run(whoami(), on=bob) == "default/bob in VPC green"
