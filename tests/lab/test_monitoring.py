"""`juneau services`, the metrics, the dashboard and the status page, on one lab with known traffic."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from juneau import __version__
from tests.lab.browser import Browser, status_page
from tests.lab.labcli import LabCli
from tests.manifests.manifest_text import endpoint, pod, service, subnet, vpc
from tests.node.observe.scraped_metrics import scrape, total
from tests.timing.waiting import wait_until

pytestmark = pytest.mark.root

ROOT = Path(__file__).parents[2]
NO_SERVER = 'virtualServices: {dns: {upstreams: ["127.0.0.1:1"]}}'
MANIFESTS = (
    *(vpc("blue", f"{{{NO_SERVER}, endpointPool: {{cidrs: [10.80.255.0/28]}}}}"), vpc("green")),
    *(subnet("blue-net", "blue"), subnet("green-net", "green"), service("web"), endpoint("web", "blue")),
    *(pod("a", "blue-net", "10.80.0.10"), pod("b", "green-net", "10.80.0.10")),
)
MARKUP = "<img src=x>"
ECHO = f"""
from juneau.services import VirtualService, VpcService

def app(environ, start_response):
    start_response(environ["PATH_INFO"][1:], [])
    return []

class Shop(VpcService, app=app):
    offset = 6

class Echo(VirtualService):
    offset, tcp_ports = 5, (7,)

    def applies_to(self, subnet, vpc):
        if subnet.name == "broken":
            raise ValueError("{MARKUP}")
        return vpc.name != "default"

    async def handle_tcp(self, reader, writer):
        self.events_of(writer.get_extra_info("tenant"))['"odd\\\\\\n\\ud800'] += 10**400
        while data := await reader.read(4096):
            writer.write(data)
"""
"""A third-party service, with texts that could break the page and the metrics."""
LOAD = """
import select, socket, sys
tcp, udp = socket.create_connection(("10.80.0.5", 7)), socket.socket(type=socket.SOCK_DGRAM)
print(tcp.getsockname()[1], flush=True)
while not select.select([sys.stdin], [], [], 0.01)[0]:
    udp.sendto(b"no query", ("10.80.0.2", 53))
    tcp.send(bytes(1000))
    tcp.recv(1000)
"""
Require = Callable[[str], None]


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LabCli]:
    lab = LabCli(tmp_path_factory.mktemp("shared"))
    source = lab.write(ECHO, "echo.py")
    lab.up("---\n".join(MANIFESTS), "--service", f"{source}:Echo", "--service", f"{source}:Shop")
    yield lab
    lab.ok("lab", "down")
    assert lab.leftovers() == []


@pytest.fixture(scope="module")
def scrapes(shared: LabCli) -> list[str]:
    """The metrics after one round of traffic in Vpc blue, and after a second one."""

    def followed() -> float:
        return total(scrape(shared), "dns_programming_duration_seconds_count", service_kind="cluster_ip")

    found: list[str] = []
    before = followed()
    for number in (1, 2):
        shared.ok("apply", "-f", shared.write(service(f"new{number}"), "new.yaml"))
        # Each round forwards another name, because the failure of the first is cached.
        queries = 3 * "dns-version.cluster.local TXT " + f"{number}.example.org AAAA +tcp"
        shared.ok("lab", "exec", "a", "--", "dig", "+nocookie", "+time=20", *queries.split())
        shared.ok_in_pod("a", "curl", "-s", "10.80.0.6:8000/{200,404,503}")
        wait_until(lambda: followed() > before + len(found))
        found.append(scrape(shared))
    return found


@pytest.fixture(scope="module")
def address(shared: LabCli) -> Iterator[str]:
    with status_page(shared) as printed:
        yield printed


@contextmanager
def load(lab: LabCli) -> Iterator[str]:
    """In Vpc green: one busy connection, and up to 100 datagrams a second that DNS drops. Yield its port."""
    with lab.start("lab", "exec", "b", "--", sys.executable, "-c", LOAD, stdin=subprocess.PIPE) as client:
        assert client.stdout is not None
        yield client.stdout.readline().strip()


def promtool(require: Require, *arguments: str, given: str = "") -> None:
    require("" if shutil.which("promtool") else "no promtool (scripts/setup test)")
    done = subprocess.run(["promtool", *arguments], input=given, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.usefixtures("scrapes")
def test_services_are_listed_with_their_load(shared: LabCli, require: Require):
    assert [" ".join(line.split()) for line in shared.ok("services", "dns", "--vpc=blue").splitlines()] == [
        "SERVICE VPC SUBNET ADDRESS PORTS CONNS ACTIVE OLDEST REQUESTS FAILURES HTTP 5XX STATE",
        "dns blue blue-net 10.80.0.2 53/tcp,53/udp 0 0 - 8 2 0 0 bound",
    ]
    # Two connections, each with three requests.
    assert shared.ok("services", "shop", "--vpc=blue").split()[-5:] == ["2", "0", "6", "2", "bound"]
    with load(shared):
        wait_until(lambda: total(scrape(shared), "service_connections", vpc="green"))
        rows, text = shared.json("services", "echo"), scrape(shared)
    assert [(row["vpc"], row["connections"]) for row in rows] == [("blue", 0), ("green", 1)]
    assert total(text, "service_connections", vpc="green", service="echo") == 1
    assert "odd" in text
    promtool(require, "check", "metrics", given=text)
    wrong = shared.run("services", "--vpc=blu")
    assert (wrong.returncode, "blue" in wrong.stderr) == (1, True)


def test_the_metrics_count_the_traffic(scrapes: list[str]):
    text = scrapes[1]
    assert total(text, "dns_requests_total", vpc="blue", proto="udp", type="TXT") == 6
    assert total(text, "dns_requests_total", vpc="blue", proto="tcp", type="AAAA") == 2
    assert total(text, "dns_requests_total", vpc="green") == 0
    assert total(text, "dns_cache_requests_total", subnet="blue-net") == 2
    assert total(text, "failures_total", where="dns", vpc="blue", reason="dns.SERVFAIL") == 2
    assert total(text, "service_subnets", service="echo", state="bound") == 2
    assert total(text, "service_http_requests_total", vpc="blue", service="shop") == 6
    assert total(text, "service_http_5xx_total", vpc="blue", service="shop") == 2
    assert total(text, "service_http_request_duration_seconds_count", service="shop") == 6
    assert total(text, "ready") == 1
    assert total(text, "build_info", version=__version__) == 1


def test_the_document_names_the_metrics_that_exist(scrapes: list[str]):
    section = (
        (ROOT / "docs/reference/monitoring.md").read_text().partition("## Metrics")[2].partition("\n## ")[0]
    )
    first_column = "".join(re.findall(r"^\|(.*?)\|", section, re.M))
    of_services = re.findall(
        r"^\| `([a-z]+_\w+)[`{]", (ROOT / "docs/reference/service-settings.md").read_text(), re.M
    )
    named = {*re.findall(r"`(\w+)", first_column), *of_services}
    assert named == set(re.findall(r"# TYPE juneau_(\w+)", scrapes[1]))


def test_each_query_of_the_dashboard_gives_numbers(scrapes: list[str], require: Require, tmp_path: Path):
    """Prometheus' own engine runs them on the two scrapes. Each result must have the labels of its legend."""
    dashboard = json.loads((ROOT / "deploy" / "dashboard.json").read_text())
    queries = [
        (target["expr"], re.findall(r"{{(\w+)}}", target["legendFormat"]))
        for panel in dashboard["panels"]
        for target in panel.get("targets", ())
    ]
    variables = re.findall(r"label_values\((\w+), (\w+)\)", json.dumps(dashboard["templating"]))
    queries += [(metric, [label]) for metric, label in variables]
    assert len(queries) > 20
    before, after = (dict(re.findall(r"^(\w.*) (\S+)$", text, re.M)) for text in scrapes)
    series = [{"series": with_target(key), "values": f"{before.get(key, 0)} {after[key]}"} for key in after]
    cases = [
        {"expr": has_numbers(*query), "eval_time": "1m", "exp_samples": [{"labels": "{}", "value": 1}]}
        for query in queries
    ]
    file = tmp_path / "queries.json"
    test = {"interval": "1m", "input_series": series, "promql_expr_test": cases}
    file.write_text(json.dumps({"tests": [test]}))
    promtool(require, "test", "rules", str(file))


def with_target(series: str) -> str:
    name, _, labels = series.partition("{")
    return f'{name}{{job="juneau",instance="here",{labels or "}"}'


def has_numbers(query: str, labels: list[str]) -> str:
    query = query.replace("$__rate_interval", "2m").replace("$node", "here").replace("$vpc", "blue")
    return f"group(({query}) >= 0{''.join(f' unless on ({label}) vector(0)' for label in labels)})"


def test_the_status_page_needs_its_secret_url(address: str):
    def status(url: str) -> str:
        command = ["curl", "-s", "--noproxy", "*", "--path-as-is", "-o/dev/null", "-w%{http_code}", url]
        return subprocess.run(command, capture_output=True, text=True, timeout=20).stdout

    assert status(f"{address}overview") == "200"
    for path in ("", "overview", "/overview", "wrong/overview", "%C3%A4/overview"):
        assert status(f"http://{urlsplit(address).netloc}/{path}") == "403"
    for path in ("capture", "../web_status_page.py"):
        assert status(address + path) == "404"
    assert status(address.replace("127.0.0.1", "127.0.0.2")) == "000"


def test_the_page_in_a_browser(shared: LabCli, address: str, require: Require):
    require("" if shutil.which("chromedriver") else "no chromedriver (Debian: chromium-driver)")

    def shows(selector: str, pattern: str) -> None:
        try:
            wait_until(lambda: re.search(pattern, "\n".join(browser.texts(selector))))
        except AssertionError:
            pytest.fail(f"{selector} does not show {pattern}: {browser.texts(selector)}")

    with Browser() as browser:
        browser.get(address)
        shows("#verdict.good", "All services are up. 3 services in 3 Subnets")
        with load(shared) as port:
            shows("#verdict.warn", "dns.ignored in VPC green: not a DNS query")
            shows("#requests p span", r"^\d\d$")
            shows("#open p span", "^1$")
            shows("#subnets tbody tr", r"^green-net green 10.80.0.0/24 dns ?echo ?shop \d\d 1 \d\d\n")
            shows("#connections", rf"default/b green echo 10.80.0.10:{port} → .* established \d+ kbit/s")
        browser.find_element("id", "filter").send_keys("blue")
        assert browser.texts("#subnets td b") == ["blue-net"]

        shared.ok("apply", "-f", shared.write(subnet("broken", "blue", "10.80.1.0/24"), "broken.yaml"))
        shows("#verdict.bad", f"Service echo does not answer in Subnet broken.*{MARKUP}")
        shows("#subnets tbody tr", f"^broken .*{MARKUP}")
        check_looks(browser)
        assert browser.get_log("browser") == []

        away = shared.state.control.rename(shared.folder / "away")
        shows("#verdict.bad", "No answer from the node")
        assert browser.texts("main.stale")
        away.rename(shared.state.control)
        shows("main:not(.stale)", "blue-net")


def check_looks(browser: Browser) -> None:
    """Every colour of text has the contrast that WCAG asks for, and the page fits a phone screen."""

    def luminance(name: str) -> float:
        script = "return getComputedStyle(document.body).getPropertyValue(arguments[0])"
        shares = [byte / 255 for byte in bytes.fromhex(browser.execute_script(script, f"--{name}")[1:])]
        red, green, blue = (((share + 0.055) / 1.055) ** 2.4 for share in shares)
        return float(0.2126 * red + 0.7152 * green + 0.0722 * blue)

    for scheme in ("light", "dark"):
        browser.emulate(scheme, width=380)
        assert browser.execute_script("return document.documentElement.scrollWidth") <= 380
        assert (luminance("card") > 0.5) == (scheme == "light")
        for name in ("text", "muted", "good", "warn", "bad"):
            darker, lighter = sorted((luminance(name), luminance("card")))
            assert (lighter + 0.05) / (darker + 0.05) >= 4.5, (scheme, name)
