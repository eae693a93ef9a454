from __future__ import annotations

import asyncio
import socket
from pathlib import Path

import pytest

from juneau.services import LoadError, VirtualService, load_service
from juneau.services.built_in.dns.service import DnsService
from juneau.testing.services import ServiceNetwork
from juneau.worker.load import load_services
from juneau.worker.members import id_of

EXAMPLES = Path(__file__).parents[2] / "examples"


@pytest.fixture
def source(tmp_path):
    def write(text: str, name: str = "mine.py") -> str:
        (tmp_path / name).write_text(text)
        return str(tmp_path / name)

    return write


def test_installed_services_are_found():
    assert DnsService in map(type, load_services())


def test_load_the_class_and_the_function_of_the_example():
    hello = load_service(f"{EXAMPLES}/hello.py:Hello")
    assert (hello.name, hello.tcp_ports, hello.offset) == ("hello", (8080,), 3)
    assert id_of(hello) >= 1000
    handle = load_service(f"{EXAMPLES}/hello.py:handle", tcp_ports=(80, 81), offset=9)
    assert (handle.name, handle.tcp_ports, handle.udp_ports, handle.offset) == ("hello", (80, 81), (), 9)


def test_a_file_may_import_from_its_directory_and_contain_an_instance(source):
    source("PORT = 1234", "module_in_same_folder.py")
    path = source(
        "import module_in_same_folder as n\nfrom juneau.services.framework import FunctionService\n"
        "service = FunctionService(print, name='mine', udp_ports=(n.PORT,))"
    )
    service = load_service(f"{path}:service")
    assert (service.name, service.udp_ports) == ("mine", (1234,))
    assert load_service(f"{path}:service") is service, "a file is imported once"


@pytest.mark.parametrize(
    ("text", "name", "ports", "message"),
    [
        ("def handle(): ...", "", {}, "no NAME in it (write FILE_OR_MODULE:NAME"),
        ("def handle(): ...", "hande", {}, "no 'hande' in .*mine.py (did you mean handle?)"),
        ("def one(): ...\nclass Two: ...", "x", {}, "(it defines: one, Two)"),
        ("handle = 3", "handle", {}, "int is neither a function nor a VpcService"),
        (
            "def handle(r, w): ...",
            "handle",
            {"tcp_ports": (1,), "udp_ports": (1,)},
            "a function needs a port",
        ),
        ("class X: ...", "X", {}, "is not a VpcService (derive it from that class)"),
        (
            "import nothing_like_that",
            "x",
            {},
            "ModuleNotFoundError: No module named 'nothing_like_that' (mine.py, line 1)",
        ),
        ("\n1/0", "x", {}, "ZeroDivisionError: division by zero (mine.py, line 2)"),
        ("def x(:", "x", {}, "SyntaxError: .*mine.py, line 1)"),
        (
            "from juneau.services import VirtualService\nclass One(VirtualService):\n  tcp_ports = 7300",
            "One",
            {},
            "TypeError: One.tcp_ports is 7300, allowed a tuple: (7300,) (mine.py, line 2)",
        ),
    ],
)
def test_load_errors_are_one_line(source, text, name, ports, message):
    path = source(text)
    pattern = "".join("\\" + c if c in "()?+" else c for c in message)
    with pytest.raises(LoadError, match=pattern) as error:
        load_service(f"{path}:{name}" if name else path, **ports)
    assert "\n" not in str(error.value)


def test_a_file_that_failed_is_imported_again(source):
    path = source("1/0")
    with pytest.raises(LoadError):
        load_service(f"{path}:handle", tcp_ports=(1,))
    source(
        "async def handle(r, w): ... "
    )  # of another length, because Python caches bytecode by time and size
    assert load_service(f"{path}:handle", tcp_ports=(1,)).name == "mine"


def test_missing_files_and_modules():
    with pytest.raises(LoadError, match=r"no file /nowhere/x\.py"):
        load_service("/nowhere/x.py:handle")
    with pytest.raises(LoadError, match=r"no module nowhere.x \(to load a file, write nowhere.x.py\)"):
        load_service("nowhere.x:handle")


def test_a_class_rejects_ports(source):
    reference = f"{EXAMPLES}/hello.py:Hello"
    with pytest.raises(LoadError, match="defines its own ports"):
        load_service(reference, tcp_ports=(80,))
    path = source(
        "from juneau.services import VirtualService\nclass Odd(VirtualService):\n def __init__(self, x): ..."
    )
    with pytest.raises(LoadError, match=r"Odd\(\): TypeError: .* missing 1 required positional argument"):
        load_service(f"{path}:Odd")


def test_ports_without_a_handler(source):
    path = source(
        "from juneau.services import VirtualService\nclass Bare(VirtualService):\n tcp_ports = (1,)"
    )
    with pytest.raises(LoadError, match="Bare has tcp_ports, but no handle_tcp"):
        load_service(f"{path}:Bare")


def test_a_service_without_a_handler_raises():
    class Bare(VirtualService):
        udp_ports = (1,)

    with pytest.raises(NotImplementedError, match="service bare: no handle_udp"):
        Bare().handle_udp(None, None)


@pytest.mark.parametrize(
    ("source", "proto"),
    [
        ("async def greet(reader, writer):\n    writer.write(b'hello')", "tcp"),
        ("async def greet(request, responder):\n    return b'hello'", "udp"),
        ("def greet(request, responder):\n    return b'hello'", "udp"),
    ],
)
def test_a_handler_without_a_port_gets_the_class_to_paste(source, proto):
    def ask():
        with socket.socket(type=socket.SOCK_STREAM if proto == "tcp" else socket.SOCK_DGRAM) as sock:
            sock.connect(("guestbook.juneau", 7000))
            sock.send(b"")
            return sock.recv(9)

    names = {"__name__": "guest_book"}
    exec(source, names)
    with pytest.raises(
        LoadError, match=r"needs a port \(juneau serve .* add this class to its file"
    ) as refused:
        load_service(names["greet"], name="guest_book")
    exec(str(refused.value).partition("\n\n")[2], names)
    with ServiceNetwork(names["GuestBook"]) as net:
        assert net.run(asyncio.to_thread(ask), on=net.pod("blue")) == b"hello"
