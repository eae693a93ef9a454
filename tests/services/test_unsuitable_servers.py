"""Servers that cannot run as they are get an error with a remedy."""

import asyncio
import socketserver
import sys

import pytest

from juneau.services.hosting.endless_imports import endless_line
from juneau.services.hosting.open_servers import OpenServers
from juneau.services.hosting.process import prepare
from juneau.services.load import LoadError, resolve, service_of

MAIN = "async def main():\n async with server:\n  await server.serve_forever()\n"


@pytest.mark.parametrize("where", ["endless_script.py", "endless_script"])
@pytest.mark.parametrize("end", ["asyncio.run(main())", "Server().serve_forever()", "uvicorn.run(app)"])
def test_an_unguarded_server_is_not_imported(tmp_path, monkeypatch, where, end):
    (tmp_path / "endless_script.py").write_text(MAIN + end)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    with pytest.raises(LoadError, match=r'line 4 of .*if __name__ == "__main__":'):
        resolve(f"{where}:main")


@pytest.mark.parametrize(
    "end",
    [
        "if __name__ == '__main__': asyncio.run(main())",
        "asyncio.run(asyncio.sleep(0))",
        "asyncio.run(asyncio.wait_for(main(), 1))",
        "Thread(target=server.serve_forever).start()",
        "loop.call_soon(done)\nloop.run_forever()",
        "async def brief():\n async with asyncio.timeout(1): await main()\nasyncio.run(brief())",
    ],
)
def test_an_import_that_may_end_is_allowed(tmp_path, end):
    (path := tmp_path / "script.py").write_text(MAIN + end)
    assert endless_line(path) is None


@pytest.mark.parametrize("kind", [socketserver.ThreadingTCPServer, socketserver.UDPServer])
async def test_a_blocking_server_gets_a_warning_and_does_not_spin(kind):
    problem = f"{kind.__name__} uses blocking sockets"
    with prepare(None), OpenServers(None).entered(), pytest.warns(RuntimeWarning, match=problem):
        server = kind(("127.0.0.1", 7000), None)
    with server, pytest.raises(RuntimeError, match=problem):
        server.socket.accept()


@pytest.mark.parametrize("ports", [(), (80,)])
def test_a_protocol_class_needs_a_function(ports):
    with pytest.raises(LoadError, match=r"create_server\(Protocol"):
        service_of(asyncio.Protocol, "srv.py:P", tcp_ports=ports)
