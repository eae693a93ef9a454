"""Unmodified aiohttp, uvicorn and aiosmtpd on virtual addresses, with common clients in Pods."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.labcli import TWO_VPCS, LabCli, pod
from tests.timing.waiting import wait_until, wait_until_gone

pytestmark = pytest.mark.root

EXAMPLES = Path(__file__).parents[2] / "examples"
SERVICES = (
    EXAMPLES / "aiohttp_app.py:AiohttpApp",
    EXAMPLES / "asgi_app.py:AsgiApp",
    EXAMPLES / "smtp.py:Smtp",
    Path(__file__).with_name("starttls_service.py:StartTls"),
)
AIOHTTP, UVICORN, SMTP, STREAMS = (f"{name}.juneau" for name in ("aiohttpapp", "asgiapp", "smtp", "starttls"))
CONNECTS = ("-w", "%{num_connects}\\n")


@pytest.fixture(scope="module")
def cert(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Certificate and key of all services in one PEM file."""
    file = tmp_path_factory.mktemp("cert") / "cert.pem"
    names = ",".join(f"DNS:{name}" for name in (AIOHTTP, SMTP, STREAMS))
    command = [
        "openssl",
        "req",
        "-x509",
        "-newkey",
        "ec",
        "-pkeyopt",
        "ec_paramgen_curve:prime256v1",
        "-nodes",
    ]
    command += ["-days", "2", "-subj", "/CN=vip", "-addext", f"subjectAltName={names}"]
    subprocess.run([*command, "-keyout", f"{file}.key", "-out", file], check=True, capture_output=True)
    file.write_bytes(file.read_bytes() + Path(f"{file}.key").read_bytes())
    return file


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory, cert: Path) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("foreign"))
    lab.env["CERT"] = str(cert)
    pods = pod("blue", "blue", "10.80.0.10") + pod("green", "green", "10.80.0.10")
    status = lab.up(
        TWO_VPCS + pods,
        *(part for where in SERVICES for part in ("--service", str(where))),
        "--allow-read",
        str(cert.parent),
    )
    assert not [row for row in status["services"] if row["error"]]
    yield lab
    lab.run("lab", "down")
    assert lab.leftovers() == []


def run(shared: LabCli, where: str, *command: str, **kwargs: str) -> str:
    done = shared.in_pod(where, *command, **kwargs)
    assert done.returncode == 0, f"{done.stdout}{done.stderr}{shared.log()}"
    return str(done.stdout)


def curl(shared: LabCli, where: str, *arguments: str) -> list[str]:
    return run(shared, where, "curl", "-sS", "--max-time", "60", *arguments).splitlines()


def python(shared: LabCli, where: str, script: str) -> str:
    return run(shared, where, sys.executable, "-c", script)


# HTTP/1.1


@pytest.mark.parametrize("where", ["blue", "green"])
def test_aiohttp_keeps_the_connection_alive(shared: LabCli, where: str):
    url = f"http://{AIOHTTP}/"
    hello = f"hello 10.80.0.10, this is aiohttp in {where}"
    assert curl(shared, where, *CONNECTS, url, url, url) == [hello, "1", hello, "0", hello, "0"]


def test_uvicorn_keeps_the_connection_alive(shared: LabCli):
    url = f"http://{UVICORN}/"
    hello = "hello 10.80.0.10, this is uvicorn; GET of 0 bytes"
    assert curl(shared, "blue", *CONNECTS, url, url) == [hello, "1", hello, "0"]


def test_request_bodies(shared: LabCli, tmp_path: Path):
    body = tmp_path / "body"
    body.write_bytes(os.urandom(5_000_000))
    assert curl(shared, "blue", "-T", str(body), f"http://{AIOHTTP}/count") == ["5000000"]
    chunked = ("-H", "Transfer-Encoding: chunked", "-T", str(body))
    assert curl(shared, "blue", *chunked, f"http://{AIOHTTP}/count") == ["5000000"]
    (output,) = curl(shared, "blue", *chunked, f"http://{UVICORN}/")
    assert output.endswith("PUT of 5000000 bytes")


def test_aiohttp_with_tls(shared: LabCli, cert: Path):
    url = f"https://{AIOHTTP}/"
    hello = "hello 10.80.0.10, this is aiohttp in blue"
    assert curl(shared, "blue", "--cacert", str(cert), *CONNECTS, url, url) == [hello, "1", hello, "0"]
    assert shared.in_pod("blue", "curl", "-sS", url).returncode == 60, "curl checks the certificate"


def test_https_with_openssl(shared: LabCli, cert: Path):
    check = ("-CAfile", str(cert), "-verify_return_error", "-verify_hostname", AIOHTTP)
    request = "GET / HTTP/1.1\r\nHost: vip\r\nConnection: close\r\n\r\n"
    for version in ("-tls1_2", "-tls1_3"):
        client = ("openssl", "s_client", "-connect", f"{AIOHTTP}:443", version, *check, "-ign_eof")
        output = run(shared, "blue", *client, input=request)
        assert "Verify return code: 0 (ok)" in output
        assert "this is aiohttp in blue" in output


def test_the_client_and_the_websocket_of_aiohttp(shared: LabCli, cert: Path):
    script = f"""
import aiohttp, asyncio, ssl

async def main():
    tls = ssl.create_default_context(cafile={str(cert)!r})
    async with aiohttp.ClientSession() as session:
        for base in ("http://{AIOHTTP}", "https://{AIOHTTP}"):
            async with session.get(base, ssl=tls) as response:
                print(response.status, (await response.text()).strip())
            async with session.ws_connect(base + "/echo", ssl=tls) as socket:
                for text in ("short", "x" * 300_000):
                    await socket.send_str(text)
                    assert (await socket.receive_str(timeout=60)) == text
            print(socket.close_code)

asyncio.run(main())
"""
    hello = "200 hello 10.80.0.10, this is aiohttp in green"
    assert python(shared, "green", script).splitlines() == [hello, "1000"] * 2


@pytest.mark.parametrize("url", [f"ws://{AIOHTTP}/echo", f"wss://{AIOHTTP}/echo", f"ws://{UVICORN}/"])
def test_websockets(shared: LabCli, cert: Path, url: str):
    # Not the threaded client of `websockets`: it uses one ssl object in two threads and sometimes loses data,
    # with kernel sockets too.
    script = f"""
import asyncio, ssl
from websockets.asyncio.client import connect

async def main():
    tls = ssl.create_default_context(cafile={str(cert)!r}) if {url!r}.startswith("wss") else None
    async with connect({url!r}, ssl=tls) as socket:
        for text in ("short", "x" * 300_000):
            await socket.send(text)
            assert await asyncio.wait_for(socket.recv(), 60) == text
        await asyncio.wait_for(await socket.ping(), 60)
    print(socket.close_code)

asyncio.run(main())
"""
    assert python(shared, "blue", script) == "1000\n"


# STARTTLS


def test_aiosmtpd_with_starttls(shared: LabCli, cert: Path):
    script = f"""
import smtplib, ssl

with smtplib.SMTP({SMTP!r}, timeout=60) as client:
    client.sendmail("a@example.org", ["b@example.org"], "without")
    client.starttls(context=ssl.create_default_context(cafile={str(cert)!r}))
    client.sendmail("a@example.org", ["b@example.org"], "with TLS" + 3_000 * "\\r\\na line" + " to the end")
    print(client.sock.version())
"""
    assert python(shared, "green", script).startswith("TLSv1.")
    wait_until(lambda: "a line to the end" in shared.log())  # the node daemon passes the worker's log on
    assert "plain mail in green: without" in shared.log()
    assert "TLS mail in green: with TLS" in shared.log()


def test_smtp_with_openssl(shared: LabCli, cert: Path):
    check = ("-CAfile", str(cert), "-verify_return_error", "-verify_hostname", SMTP)
    client = ("openssl", "s_client", "-connect", f"{SMTP}:25", "-starttls", "smtp", *check, "-ign_eof")
    output = run(shared, "blue", *client, input="EHLO pod\r\nQUIT\r\n")
    assert "Verify return code: 0 (ok)" in output
    assert "221 Bye" in output


def test_a_stream_writer_starts_tls(shared: LabCli, cert: Path):
    check = ("-CAfile", str(cert), "-verify_return_error", "-verify_hostname", STREAMS)
    client = ("openssl", "s_client", "-connect", f"{STREAMS}:2525", "-starttls", "smtp", *check, "-ign_eof")
    assert "by TLSv1.3 you said hello" in run(shared, "blue", *client, input="hello\n")


def test_all_connections_have_ended(shared: LabCli):
    wait_until_gone(lambda: {row["state"] for row in shared.json("conns", "--all")} - {"LISTEN", "TIME_WAIT"})
    assert shared.json("conns") == []
