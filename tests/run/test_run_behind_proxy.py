"""`juneau run` as an ordinary user in a company's network. agents_suite.py has npm and the coding agents."""

import base64
import random
import socket
import subprocess

import pytest

from juneau.services.built_in.dns.settings import ResolverSettings, read_resolv_conf
from tests.run.company_network import PROXY_HOST, URL, office_of
from tests.run.keyed_apis import KEY, keyed_caller, keyed_machine, new_repository
from tests.run.run_machine import PYTHON, WITH_PYTHON
from tests.stand_ins.squid import FORBIDDEN, PASSWORD, PROXY_PORT
from tests.stand_ins.stand_in_internet import BARE, WHEEL
from tests.timing.waiting import wait_until

pytestmark = [pytest.mark.root(bpf=False), pytest.mark.slow]

ALLOW = "--allow=packages.example.com"
OPTION = "--key=API_KEY@api.example.com"
CURL = 'curl -sS -H "Authorization: Bearer $API_KEY"'


@pytest.fixture(scope="module")
def machine(tmp_path_factory, require_programs):
    require_programs("bwrap", "ip", "dnsmasq", "curl", "git", "openssl", "squid")
    with keyed_machine(tmp_path_factory.mktemp("proxy")) as made:
        yield made


@pytest.fixture(scope="module")
def office(machine):
    with office_of(machine) as made:
        yield made


@pytest.fixture
def user(office, cwd):
    return keyed_caller(office, cwd)


def test_the_machine_has_no_other_way_out(user):
    script = """getent hosts packages.example.com; echo $?
        curl -s --noproxy '*' http://11.1.0.1; echo $?
        curl -so /dev/null -w '%{http_code}' http://packages.example.com"""
    assert user.shell(script).stdout.split() == ["2", "7", "200"]


@pytest.mark.parametrize("scheme", ["https", "http"])
def test_pip_downloads_from_an_index_with_the_companys_ca(user, cwd, scheme):
    index = [f"--index-url={scheme}://packages.example.com/simple"]
    if scheme == "http":
        index.append("--trusted-host=packages.example.com")
    pip = PYTHON, "-m", "pip", "--disable-pip-version-check", "download", *index, "six"
    user.ok(ALLOW, *WITH_PYTHON, "--env=PIP_CONFIG_FILE=/dev/null", *pip)
    assert (cwd / WHEEL).exists()


def test_git_clones_and_pushes_with_a_key(user, office):
    repository = new_repository(office, "ada/app.git")
    script = """git clone -q https://github.com/ada/app.git; cd app
        git -c user.name=Ada -c user.email=ada@example.com commit -qm pushed --allow-empty
        git push -q origin HEAD:main"""
    user.ok("--key=GH_TOKEN@github.com", "sh", "-ec", script)
    assert subprocess.check_output(["git", "-C", repository, "log", "--format=%s"]) == b"pushed\n"
    wait_until(lambda: ("CONNECT", "github.com:443", "ada") in office.asked())


def test_large_bodies_pass_to_a_port_of_a_key(user, office, cwd):
    (cwd / "sent").write_bytes(random.Random(0).randbytes(3_000_000))
    script = f"{CURL} --data-binary @sent -o got https://api.example.com:8443/mirror-then-close"
    user.ok(f"{OPTION}:8443", "sh", "-c", script)
    assert (cwd / "got").read_bytes() == (cwd / "sent").read_bytes()
    [call] = office.api.calls
    assert (call.headers["Authorization"], call.headers["Proxy-Authorization"]) == (f"Bearer {KEY}", None)


def test_plain_http_keeps_the_commands_credentials_cookies_and_body(user, cwd):
    sent = random.Random(0).randbytes(3_000_000)
    (cwd / "sent").write_bytes(sent)
    url = "http://packages.example.com"
    script = f"curl -sS -u ada:own -b a=1 -c cookies --data-binary @sent -o first {url} -o second {url}"
    user.ok(ALLOW, "sh", "-c", script)
    for name in ("first", "second"):
        head, _, body = (cwd / name).read_bytes().partition(b"\n\n")
        headers = dict(line.split(": ", 1) for line in head.decode().splitlines())
        assert body == sent
        assert headers["Authorization"] == "Basic " + base64.b64encode(b"ada:own").decode()
        assert ("a=1" in headers["Cookie"], "Proxy-Authorization" in headers) == (True, False)
    assert "b=2" in headers["Cookie"]


def test_plain_http_gets_none_of_the_rules_for_keys(user):
    headers = "X-Forwarded-Proto: https", "Forwarded: proto=https", "X-Method-Id: 7", "Accept-Encoding: gzip"
    curl = "curl", "-sS", "-d", "x", *(f"-H{each}" for each in headers), "http://packages.example.com"
    echoed = user.ok(ALLOW, *curl).splitlines()
    assert [each for each in headers if each not in echoed] == []


def test_what_is_not_allowed_never_reaches_the_proxy(user, office):
    script = f"""curl -s https://eu.git.example.com
        curl -s https://packages.example.com:8080
        curl -s -H 'Host: eu.git.example.com' http://packages.example.com
        curl -s --request-target http://eu.git.example.com/ http://packages.example.com
        curl -s -x packages.example.com:80 https://eu.git.example.com
        curl -s -x {PROXY_HOST}:{PROXY_PORT} https://eu.git.example.com
        curl -s http://packages.example.com/last"""
    done = user.run(ALLOW, "sh", "-c", script)
    last = ("GET", "http://packages.example.com/last", "ada")
    wait_until(lambda: last in office.asked())
    assert [url for _, url, _ in office.asked() if "eu.git" in url or "example.com:8080" in url] == []
    assert "denied lookup of eu.git.example.com (add --allow eu.git.example.com)" in done.stderr
    assert "denied tcp to packages.example.com:8080 (add --allow packages.example.com:8080)" in done.stderr
    assert f"denied tcp to {PROXY_HOST}:{PROXY_PORT} (juneau itself uses this proxy" in done.stderr


def test_the_command_never_sees_the_password(user):
    script = f"""env; cat /proc/*/environ
        curl -si -X TRACE -H 'Max-Forwards: 0' http://packages.example.com
        curl -si -X OPTIONS -H 'Max-Forwards: 0' http://packages.example.com
        curl -si http://{FORBIDDEN} http://packages.example.com/missing"""
    options = "--allow=*.example.com", "--env=https_proxy", f"--env=PIP_PROXY={URL}"
    done = user.run(*options, "sh", "-c", script)
    forms = PASSWORD, URL, base64.b64encode(f"ada:{PASSWORD}".encode()).decode()[:20]
    assert [each for each in forms if each in done.stdout + done.stderr] == []
    assert "X-Squid-Error: ERR_ACCESS_DENIED" in done.stdout
    assert "HTTP/1.1 404" in done.stdout
    assert "--env https_proxy is ignored" in done.stderr


@pytest.mark.parametrize(
    ("url", "host", "cause"),
    [
        (URL, FORBIDDEN, "has answered with 403 (if the host needs no proxy, add it to no_proxy)"),
        (URL.replace("ada:", "eve:"), "packages.example.com", "has answered with 407 (check the user"),
        (f"{PROXY_HOST}:{PROXY_PORT}", "packages.example.com", "has answered with 407 (write its URL as"),
        (f"{PROXY_HOST}:1", "packages.example.com", "Connection refused"),
        ("misspelt.test:1", "packages.example.com", "the name of the proxy in http"),
    ],
    ids=["forbidden", "wrong user", "no password", "down", "misspelt"],
)
def test_a_refusal_is_printed_with_its_status(user, url, host, cause):
    env = {"https_proxy": url, "http_proxy": url}
    script = f"for url in https://{host}:8443 https://{host} http://{host}; do curl -sf $url && exit; done"
    done = user.run(f"--key=API_KEY@{host}:8443", f"--allow={host}", "sh", "-c", script, env=env)
    lines = done.stderr.splitlines()
    assert (done.returncode, len(lines)) == (22, 3), done.stderr
    assert all(line.startswith(f"juneau: connect to {host}") and cause in line for line in lines), lines


def test_all_proxy_is_enough(user):
    env = {"https_proxy": "", "http_proxy": "", "ALL_PROXY": URL}
    script = f"""curl -sSf https://packages.example.com http://packages.example.com
        {CURL} -f https://api.example.com; env"""
    assert PASSWORD not in user.ok(ALLOW, OPTION, "--env=ALL_PROXY", "sh", "-ec", script, env=env)


def test_without_a_usable_proxy_the_messages_name_the_variables(user):
    env = {"https_proxy": "", "http_proxy": "", "all_proxy": f"socks5://{PROXY_HOST}:1080"}
    warning, failure = user.run(OPTION, "curl", "-s", "https://api.example.com", env=env).stderr.splitlines()
    assert warning.startswith("juneau: all_proxy: only a proxy whose URL begins with http://")
    assert failure.endswith("does not resolve (if it needs a proxy, check https_proxy and no_proxy)")


def test_a_resolver_that_never_answers_keeps_no_name_from_working(user, office):
    addresses = [server.host for server in read_resolv_conf(ResolverSettings.resolv_conf)]
    with office.inside(lambda: socket.socket(type=socket.SOCK_DGRAM)) as silent:
        silent.bind(("", 53))
        office.shell("\n".join(f"ip address replace {each} dev lo" for each in addresses))
        script = f"curl -sSf https://packages.example.com && {CURL} -f https://api.example.com"
        user.ok(ALLOW, OPTION, "sh", "-c", script, env={"RES_OPTIONS": "timeout:30 attempts:5"})
        assert b"packages" in silent.recv(512, socket.MSG_DONTWAIT)


def test_learn_records_the_names(user):
    done = user.run("--learn", "curl", "-sSf", "http://packages.example.com")
    assert (done.returncode, done.stderr) == (0, "juneau: learned --allow packages.example.com\n")


def test_the_hosts_of_no_proxy_and_udp_are_direct(machine, cwd):
    user = keyed_caller(machine, cwd)
    user.env |= {"HTTPS_PROXY": "11.2.0.2:1", "http_proxy": "11.2.0.2:1"}
    user.env["no_proxy"] = "localhost, .api.example.com,packages.example.com:80"
    echo = """import socket
sock = socket.socket(type=socket.SOCK_DGRAM)
sock.connect(("packages.example.com", 7))
sock.send(b"echo")
print(sock.recv(9))"""
    script = f"""{CURL} -f https://api.example.com; curl -sSfo /dev/null http://packages.example.com
        python3 -c '{echo}'; ! curl -s https://packages.example.com"""
    done = user.run(OPTION, ALLOW, f"{ALLOW}:7", "sh", "-ec", script)
    assert (done.returncode, done.stdout.splitlines()[1:]) == (0, ["b'echo'"]), done.stderr
    assert done.stderr == (
        "juneau: connect to packages.example.com:443 through the proxy of https_proxy: Connection refused\n"
    )


@pytest.mark.parametrize("option", ["--allow=private.test", "--key=API_KEY@private.test"])
def test_a_private_address_that_the_machine_knows_needs_its_option(machine, cwd, option):
    user = keyed_caller(machine, cwd)
    done = user.run(option, "curl", "-s", "https://private.test", env={"https_proxy": "11.2.0.2:1"})
    assert done.stderr == f"juneau: denied tcp to private.test:443 (add --allow-private {BARE}/32)\n"


def test_the_proxy_itself_cannot_be_allowed(machine, cwd):
    user = keyed_caller(machine, cwd)
    env = {"https_proxy": "packages.example.com:8080", "no_proxy": "example.com"}
    curl = "curl", "-s", "http://packages.example.com:8080"
    for options in ([f"{ALLOW}:8080"], ["--allow=a.test"]):
        done = user.run(*options, *curl, env=env)
        assert (done.stdout, "(juneau itself uses this proxy" in done.stderr) == ("", True), done.stderr
