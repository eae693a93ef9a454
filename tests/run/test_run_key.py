"""`juneau run --key`, with real clients against stand-ins. The package's own tests cover the forwarding."""

import base64
import json
import random
import shlex
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace

import pytest

from juneau.base.outbound_proxy import Proxies
from juneau.run.keys import key_files
from juneau.run.sandbox.paths import Access, Paths
from tests.docs.doc_blocks import block
from tests.run.keyed_apis import GIT_KEY, GUIDE, KEY, keyed_caller, keyed_machine, new_repository
from tests.run.run_machine import PYTHON, TIMEOUT_S, WITH_PYTHON
from tests.stand_ins.stand_in_internet import BARE

pytestmark = [pytest.mark.root(bpf=False), pytest.mark.slow]

OPTION = "--key=API_KEY@api.example.com"
URL = "https://api.example.com"
CURL = 'curl -sS -H "Authorization: Bearer $API_KEY"'
GIT_BASIC = base64.b64encode(f"x-access-token:{GIT_KEY}".encode()).decode()


@pytest.fixture(scope="module")
def machine(tmp_path_factory, require_programs):
    require_programs("bwrap", "ip", "dnsmasq", "curl", "git", "openssl")
    with keyed_machine(tmp_path_factory.mktemp("key")) as made:
        yield made


@pytest.fixture
def user(machine, cwd):
    return keyed_caller(machine, cwd)


@pytest.fixture(params=["user", "sudo"])
def caller(request, machine, cwd):
    return keyed_caller(machine, cwd, sudo=request.param == "sudo")


def test_the_server_gets_the_key_on_one_connection_and_the_command_the_placeholder(caller, machine):
    done = caller.run(OPTION, "sh", "-c", f"echo $API_KEY; {CURL} -i {URL}/a {URL}/b")
    placeholder, *answers = done.stdout.splitlines()
    assert (done.returncode, done.stderr) == (0, "")
    assert placeholder.startswith("sk-proj-juneau_placeholder_")
    assert answers.count(f"X-Echo: Bearer {placeholder}") == answers.count(f"Bearer {placeholder}") == 2

    first, second = machine.api.calls
    assert first.headers["Authorization"] == second.headers["Authorization"] == f"Bearer {KEY}"
    assert first.client == second.client


def test_each_connection_of_the_command_has_its_own_connection_to_the_server(user, machine):
    options = "", "", "-d x", "", "--head", ""
    user.ok(OPTION, "sh", "-ec", "; ".join(f"{CURL} {each} {URL}/a" for each in options))
    assert len({each.client for each in machine.api.calls}) == 6


def test_no_call_is_lost_if_the_server_closes_each_connection_unannounced(user):
    script = f"for n in $(seq 10); do {CURL} -f {URL}/then-close; {CURL} -f -d x {URL}/then-close; done"
    assert user.ok(OPTION, "sh", "-ec", script).count("Bearer") == 20


def test_each_host_gets_only_its_own_keys(user, machine):
    keys = OPTION, "--key=API_KEY@git.example.com", "--key=GH_TOKEN@git.example.com"
    script = """for host in api git; do for key in $API_KEY $GH_TOKEN; do
        curl -so /dev/null -w '%{http_code} ' -H "x-api-key: $key" https://$host.example.com; done; done"""
    assert user.ok(*keys, "sh", "-c", script) == "200 403 200 200 "
    assert [each.headers["x-api-key"] for each in machine.api.calls] == [KEY, KEY, GIT_KEY]


def test_the_placeholder_for_another_host_is_named(user):
    script = f'curl -so /dev/null -H "Authorization: token $GH_TOKEN" {URL}'
    done = user.run(OPTION, "--key=GH_TOKEN@github.com", "sh", "-c", script)
    assert done.stderr.endswith("add --key GH_TOKEN@api.example.com)\n")


def test_a_key_that_is_user_and_password_works_with_curl(user, machine):
    done = user.run(OPTION, "sh", "-c", f'curl -sS -u "$API_KEY" {URL}', env={"API_KEY": f"ada:{KEY}"})
    encoded = base64.b64encode(f"ada:{KEY}".encode()).decode()
    assert [each.headers["Authorization"] for each in machine.api.calls] == [f"Basic {encoded}"]
    assert (done.stderr, encoded in done.stdout) == ("", False)


def test_a_method_override_reaches_the_server(user, machine):
    user.ok(OPTION, "sh", "-c", f"{CURL} --fail -d q=a -H 'X-HTTP-Method-Override: GET' {URL}")
    assert machine.api.calls[0].headers.get_all("X-HTTP-Method-Override") == ["GET"]


def test_the_file_that_httplib2_reads_has_the_runs_ca(user):
    client = """import http.client, os, ssl
context = ssl.create_default_context(cafile=os.environ["HTTPLIB2_CA_CERTS"])  # no other CA is loaded
connection = http.client.HTTPSConnection("api.example.com", context=context)
connection.request("GET", "/")
print(connection.getresponse().status)"""
    assert user.ok(OPTION, "python3", "-c", client) == "200\n"


def test_another_credential_needs_its_own_option(user, machine):
    curl = "curl", "-sS", "-H", "Authorization: Bearer mine", URL
    done = user.run(OPTION, "--allow=api.example.com", *curl)
    assert done.stderr == json.loads(done.stdout)["error"]["message"] + "\n"
    assert done.stderr.endswith("(add --allow-other-keys api.example.com)\n")
    assert machine.api.calls == []
    assert user.ok(OPTION, "--allow-other-keys=api.example.com", *curl) == "Bearer mine\n"


def test_the_guides_first_call(user, machine):
    script = block(GUIDE, "first", "sh").replace("juneau run", shlex.join(user.juneau))
    done = user.shell(script, env={"OPENAI_API_KEY": KEY})
    assert done.stdout.startswith("sk-proj-juneau_placeholder_"), done.stderr
    assert [each.headers["Authorization"] for each in machine.api.calls] == [f"Bearer {KEY}"]


@pytest.mark.parametrize(
    ("url", "server", "user_name"),
    [
        ("https://github.com/ada/app.git", "github.com", "x-access-token"),
        ("https://ada@git.example.com:8443/ada/port.git", "git.example.com:8443", "ada"),
        ("git@github.com:ada/ssh.git", "github.com", "x-access-token"),
    ],
)
def test_git_clones_and_pushes_without_settings(user, machine, url, server, user_name):
    repository = new_repository(machine, "ada/" + url.rpartition("/")[2])
    script = f"""git clone -q {url} clone; cd clone
        head -c 3000000 /dev/urandom >large; git add large  # above 1 MB, Git sends chunks
        git -c user.name=Ada -c user.email=ada@example.com commit -qm pushed
        git push -q origin HEAD:main"""
    user.ok(f"--key=API_KEY@{server}", f"--key=GH_TOKEN@{server}", "sh", "-ec", script)
    assert subprocess.check_output(["git", "-C", repository, "log", "--format=%s"]) == b"pushed\n"
    login = base64.b64encode(f"{user_name}:{GIT_KEY}".encode()).decode()
    assert machine.api.calls[-1].headers["Authorization"] == f"Basic {login}"


def test_git_sends_a_key_that_is_user_and_password(user, machine):
    new_repository(machine, "ada/both.git")
    git = "git", "ls-remote", "https://other@github.com/ada/both.git"
    user.ok("--key=LOGIN@github.com", *git, env={"LOGIN": f"ada:{GIT_KEY}"})
    assert base64.b64decode(machine.api.calls[-1].headers["Authorization"][6:]).startswith(b"ada:")


def test_git_keeps_ssh_if_its_port_is_allowed(user):
    git = "git", "ls-remote", "--get-url", "git@github.com:ada/app.git"
    assert user.ok("--key=GH_TOKEN@github.com", "--allow=github.com:22", *git).strip() == git[-1]


def test_a_key_for_a_port_is_for_that_port_alone(user, machine):
    script = f"{CURL} {URL}:8443; {CURL} -s {URL} 2>&-; curl -s http://api.example.com:8443"
    done = user.run(f"{OPTION}:8443", "sh", "-c", script)
    [call] = machine.api.calls
    assert (call.headers["Host"], call.headers["Authorization"]) == ("api.example.com:8443", f"Bearer {KEY}")
    assert done.stderr.splitlines() == [
        "juneau: denied tcp to api.example.com:443"
        " (add --key API_KEY@api.example.com if it needs the key, or else --allow api.example.com:443)",
        "juneau: a client has sent plain HTTP to a TLS port of api.example.com (use https://)",
    ]


def test_a_server_without_tls_is_named_as_the_cause(user):
    done = user.run(f"{OPTION}:8080", "curl", "-s", f"{URL}:8080")
    assert done.stderr.endswith("(the server may speak plain HTTP at this port, but --key needs HTTPS)\n")


def test_of_other_names_only_the_api_of_the_keys_host_is_offered_the_key(user):
    done = user.run("--key=GH_TOKEN@github.com", "curl", "-s", "api.github.com", "eve.github.com")
    assert done.stderr.splitlines() == [
        "juneau: denied lookup of api.github.com"
        " (add --key GH_TOKEN@api.github.com if it needs the key, or else --allow api.github.com)",
        "juneau: denied lookup of eve.github.com (add --allow eve.github.com)",
    ]


def test_the_hint_names_a_dropped_variable_in_place_of_the_public_host(user):
    done = user.run(f"{OPTION}:8443", "curl", "-s", "https://api.openai.com", env={"OPENAI_BASE_URL": URL})
    hint = "the command does not get your OPENAI_BASE_URL; add --env OPENAI_BASE_URL"
    assert done.stderr == f"juneau: denied lookup of api.openai.com ({hint})\n"


def test_a_placeholder_in_a_body_stays_and_the_user_is_told(user, machine):
    done = user.run(OPTION, "sh", "-c", f"{CURL} -d api_key=$API_KEY {URL}")
    assert b"juneau_placeholder" in machine.api.calls[0].body
    assert done.stderr.startswith("juneau: api.example.com got the placeholder in a request's body")


def test_grpc_gets_one_line(user):
    client = """import grpc
channel = grpc.secure_channel("api.example.com:443", grpc.ssl_channel_credentials())
try:
    channel.unary_unary("/a/b")(b"", timeout=100)
except grpc.RpcError as error:
    print(error.code().name)"""
    done = user.run(OPTION, *WITH_PYTHON, PYTHON, "-c", client)
    assert done.stdout == "UNAVAILABLE\n", done.stderr
    assert [line for line in done.stderr.splitlines() if line.startswith("juneau:")] == [
        "juneau: a client of api.example.com needs HTTP/2, as gRPC does, but --key works only with HTTP/1.1"
    ]


def test_a_signature_of_aws_gets_one_line(user, machine):
    done = user.run(OPTION, "sh", "-c", f'curl -s --aws-sigv4 aws:amz:eu:s3 -u "id:$API_KEY" {URL}')
    cause = "it has a signature of AWS, which --key cannot make"
    assert (done.stderr, machine.api.calls) == (f"juneau: denied a call to api.example.com: {cause}\n", [])


def test_large_bodies_pass_unchanged(user, cwd):
    (cwd / "sent").write_bytes(random.Random(0).randbytes(8_000_000))
    user.ok(OPTION, "sh", "-c", f"{CURL} -H 'Connection: close' --data-binary @sent -o got {URL}/mirror")
    assert (cwd / "got").read_bytes() == (cwd / "sent").read_bytes()


def test_a_slow_client_gets_the_whole_answer_of_a_server_that_closes(user):
    client = """import http.client, time
for size in range(900_000, 1_200_000, 23_000):
    connection = http.client.HTTPSConnection("api.example.com")
    connection.request("POST", "/mirror-then-close", bytes(size))
    answer = connection.getresponse()
    while piece := answer.read(32_768):
        size -= len(piece)
        time.sleep(0.003)
    print(size)
"""
    assert user.ok(OPTION, "python3", "-c", client).split() == ["0"] * 14


def test_clients_that_leave_at_any_point_disturb_no_other(user):
    client = r"""import concurrent.futures, socket, ssl, struct
context = ssl.create_default_context()
request = b"POST /mirror HTTP/1.1\r\nHost: api.example.com\r\nConnection: close\r\n"
request += b"Content-Length: 500000\r\n\r\n" + bytes(500_000)

def call(number):
    plain = socket.create_connection(("api.example.com", 443))
    with context.wrap_socket(plain, server_hostname="api.example.com") as sock:
        if number % 2:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        step = number % 5
        sock.sendall(request[: (0, 20, 1000, None, None)[step]])
        if step == 3:
            sock.recv(1)
        return step == 4 and sock.makefile("rb").read().endswith(b"\r\n\r\n" + bytes(500_000))

print(sum(concurrent.futures.ThreadPoolExecutor(20).map(call, range(60))))"""
    done = user.run(OPTION, "python3", "-c", client)
    assert (done.stdout, done.stderr) == ("12\n", "")


@pytest.mark.parametrize("is_planted", [False, True])
def test_the_key_is_nowhere_in_the_sandbox(caller, machine, cwd, is_planted):
    """The control has the key in the same places, because --key names another variable."""
    shutil.copy(Path(__file__).with_name("key_search.py"), cwd)
    (cwd / ".env").write_text(f"API_KEY={KEY}\n")
    options = ["--env=API_KEY", "--env=ALIAS", f"--env=URL=https://a:{KEY}@a.test", "--capture=run.pcapng"]
    if is_planted:
        options += ["--key=GH_TOKEN@api.example.com", "--allow-other-keys=api.example.com"]
    else:
        options = [*options, OPTION, *options, "--hide=.env"]
    script = f"""{CURL} -i {URL} >bearer; curl -si -u "ada:$API_KEY" {URL} >basic
        {CURL} http://api.example.com >plain; python3 key_search.py"""

    arguments = "--allow=api.example.com:80", "sh", "-c", script, KEY
    done = caller.run(*options, *arguments, input=KEY[::-1], env={"ALIAS": KEY})
    assert done.returncode == 0, done.stderr
    assert (
        machine.api.calls[1].headers["Authorization"][6:] == base64.b64encode(f"ada:{KEY}".encode()).decode()
    )
    found = {Path(each).name for each in done.stdout.splitlines()}
    if is_planted:
        assert found == {"environ", "cmdline", ".env", "run.pcapng", "bearer", "basic"}
    else:
        assert (found, done.stderr) == (set(), "")


def test_a_key_in_a_visible_env_file_stops_the_run(user, cwd):
    (cwd / "a/b c/d").mkdir(parents=True)
    (cwd / ".env").write_bytes(f"API_KEY={KEY}\r\n".encode("utf-16"))
    (cwd / "a/b c/d/.env.local").write_text(f"API_KEY={KEY}\n")
    (cwd / ".env.example").write_text("API_KEY=")
    done = user.run(OPTION, "echo", "started")
    assert (done.returncode, done.stdout) == (1, "")
    assert done.stderr == (
        "error: the command could read the key of API_KEY in .env, 'a/b c/d/.env.local'"
        " (add --hide .env --hide 'a/b c/d/.env.local')\n"
    )


def test_a_key_in_a_file_that_an_option_shows_stops_the_run(user, cwd):
    (netrc := cwd.parent / "readable/netrc").write_text(f"password {KEY}\n")
    assert user.run(OPTION, f"--allow-read={netrc}", "true").stderr.endswith(f"(add --hide {netrc})\n")


def test_an_option_for_a_system_directory_starts_no_search_there(tmp_path, monkeypatch):
    monkeypatch.setattr(key_files, "SYSTEM", (tmp_path / "usr",))
    for name in ("usr/lib", "usr/src/app"):
        (tmp_path / name).mkdir(parents=True)
        (tmp_path / name / ".env").touch()
    paths = Paths({tmp_path / "usr": Access.READ, tmp_path / "usr/src/app": Access.READ})
    assert list(key_files._candidates(paths)) == [f"{tmp_path}/usr/src/app", f"{tmp_path}/usr/src/app/.env"]


def test_the_time_for_reading_files_counts_towards_the_limit_of_the_search(tmp_path, monkeypatch, capfd):
    for number in range(20):
        (tmp_path / f"{number}.json").write_text("settings")
    read = []  # each file takes a second
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(key_files, "time", SimpleNamespace(monotonic=lambda: read.count(b"settings")))
    monkeypatch.setattr(key_files, "_searchable", lambda content: read.append(content) or b"")
    keys = SimpleNamespace(by_variable=lambda: {"API_KEY": KEY.encode()})
    key_files.check(keys, Proxies(), SimpleNamespace(paths=Paths({tmp_path: Access.READ}), profiles=[]))
    assert read.count(b"settings") == 6
    assert "the search for keys in files has stopped after 5 s" in capfd.readouterr().err


def test_another_dot_file_stops_the_run_too(user, cwd):
    (cwd / ".npmrc").write_text(f"//api.example.com/:_authToken={KEY}\n")
    assert user.run(OPTION, "true").stderr.endswith(" in .npmrc (add --hide .npmrc)\n")


@pytest.mark.parametrize(
    "name",
    [
        ".claude/settings.local.json",
        ".sandbox-home/.codex/auth.json",
        ".config/gh/hosts.yml",
        "web/.vscode/launch.json",
        "compose.yaml",
        "config/secrets.toml",
        "services/api/venv/bin/activate",
        ".venv/bin/activate.fish",
        "envs/api/etc/conda/activate.d/keys.sh",
        "studies/2024/prices.ipynb",
    ],
)
def test_a_key_in_the_settings_of_a_program_stops_the_run(user, cwd, name):
    (cwd / name).parent.mkdir(parents=True, exist_ok=True)
    (cwd / name).write_text(f'{{"API_KEY": "{KEY}"}}')
    assert user.run(OPTION, "true").stderr.endswith(f" in {name} (add --hide {name})\n")
    assert user.ok(OPTION, f"--hide={name}", "cat", name) == ""


def test_a_key_at_the_end_of_a_large_notebook_stops_the_run(user, cwd):
    (cwd / "plots.ipynb").write_text(" " * 3_000_000 + KEY)
    assert user.run(OPTION, "true").stderr.endswith(" in plots.ipynb (add --hide plots.ipynb)\n")


@pytest.mark.parametrize("written", ["made%2Fup%2Bkey%3D", "made%2fup%2bkey%3d", r"made\/up+key="])
def test_an_escaped_key_stops_the_run(user, cwd, written):
    (cwd / "settings.json").write_text(written)
    assert user.run(OPTION, "true", env={"API_KEY": "made/up+key="}).stderr.endswith(
        "--hide settings.json)\n"
    )


@pytest.mark.parametrize("name", ["environment", "profile.d/keys.sh"])
def test_a_key_in_the_settings_of_all_shells_stops_the_run(user, cwd, name):
    etc = cwd.parent / "hidden/etc"
    (etc / "profile.d").mkdir(parents=True)
    (etc / name).write_text(f"API_KEY={KEY}\n")
    script = f'mount -t overlay -o lowerdir={etc}:/etc none /etc; exec "$@"'
    before = ["unshare", "--mount", "sh", "-ec", script, "-"]  # only this run sees the file
    assert user.run(OPTION, "true", before=before).stderr.endswith(f"(add --hide /etc/{name})\n")
    assert (
        user.ok(OPTION, f"--hide=/etc/{name}", "sh", "-c", f"sleep 0.1; cat /etc/{name}", before=before) == ""
    )


@pytest.mark.parametrize(
    ("login", "written", "is_found"),
    [
        ("ada:made%40up$word", "password = made@up$word", True),
        ("ada:made%40up$word", "http://ada:made%40up$word@proxy.test", True),
        ("ada:short", "http://ada:short@proxy.test", True),
        ("ada:short", "a short text", False),
    ],
)
def test_the_password_of_the_proxy_stops_a_run_without_a_key(user, cwd, login, written, is_found):
    (cwd / ".npmrc").write_text(written)
    done = user.run("--allow=a.test", "true", env={"https_proxy": f"http://{login}@proxy.test:3128"})
    refusal = "error: the command could read the proxy's password in .npmrc (add --hide .npmrc)\n"
    assert done.stderr == (refusal if is_found else "")


def test_the_user_learns_if_the_command_has_found_the_key(user, machine, cwd):
    (cwd / "a/b").mkdir(parents=True)
    (cwd / "a/b/key").write_text(KEY)
    done = user.run(OPTION, "sh", "-c", f"API_KEY=$(cat a/b/key); {CURL} {URL}")
    assert "juneau: the command has read the real key for api.example.com somewhere" in done.stderr
    assert "real key" not in done.stdout
    assert (KEY in done.stderr, machine.api.calls) == (False, [])


@pytest.mark.parametrize(
    "setting",
    [
        f'[remote "origin"]\n\turl = https://ada:{GIT_KEY}@github.com/ada/app.git\n',
        f"[http]\n\textraheader = AUTHORIZATION: basic {GIT_BASIC}\n",
    ],
    ids=["in the URL", "in a header"],
)
def test_a_key_in_the_settings_of_git_stops_the_run(user, cwd, setting):
    (cwd / ".git").mkdir()
    (cwd / ".git/config").write_text(setting)
    problem = "the command could read the key of GH_TOKEN in .git/config"
    error = f"error: {problem} (remove the secret from .git/config)\n"
    assert user.run("--key=GH_TOKEN@github.com", "true").stderr == error


def test_the_server_is_verified(user, machine):
    done = user.run("--key=API_KEY@untrusted.test", "sh", "-c", f"{CURL} --fail https://untrusted.test")
    assert "juneau: connect to untrusted.test: its certificate is not trusted" in done.stderr
    assert "start juneau with SSL_CERT_FILE=FILE)" in done.stderr
    assert (done.returncode, machine.api.calls) == (22, [])


@pytest.mark.parametrize("variable", ["SSL_CERT_FILE", "SSL_CERT_DIR"])
def test_missing_cas_get_a_warning(caller, variable):
    done = caller.run(OPTION, "true", env={variable: "/etc/no-such-cas"})
    cause = f"{variable} names /etc/no-such-cas, which is missing or not readable, so it adds no CAs"
    assert (done.returncode, done.stderr) == (0, f"juneau: --key: {cause}\n")


def test_the_command_cannot_add_a_ca_for_the_servers(user, machine, cwd):
    shutil.copy(machine.folder / "ca", cwd)
    (cwd / "ca").chmod(0o666)
    done = user.run(OPTION, "sh", "-c", f"{CURL} --fail {URL} && echo >>ca", env={"SSL_CERT_FILE": "ca"})
    assert "Read-only file system" in done.stderr


def test_a_private_address_needs_its_option(user, machine):
    arguments = "--key=API_KEY@private.test", "sh", "-c", f"{CURL} https://private.test"
    denial = f"juneau: denied tcp to private.test:443 (add --allow-private {BARE}/32)\n"
    assert (user.run(*arguments).stderr, machine.api.calls) == (denial, [])
    user.ok(f"--allow-private={BARE}/32", *arguments)
    assert machine.api.calls[0].headers["Authorization"] == f"Bearer {KEY}"


def test_other_ports_of_the_host_need_allow(user):
    script = "for port in 80 8080; do curl -sI http://api.example.com:$port | head -c 12; done"
    done = user.run(OPTION, "--allow=api.example.com:8080", "sh", "-c", script)
    assert done.stdout == "HTTP/1.0 200"
    assert done.stderr == "juneau: denied tcp to api.example.com:80 (add --allow api.example.com:80)\n"


def test_a_call_that_the_command_gives_up_ends_at_the_server(user, machine):
    client = """import http.client, sys
connection = http.client.HTTPSConnection("api.example.com")
connection.request("GET", "/silent")
connection.close()
sys.stdin.read()"""
    with user.start(OPTION, "python3", "-c", client) as process:
        has_seen_close = machine.api.has_seen_close.wait(TIMEOUT_S / 2)
        assert (has_seen_close, process.communicate(timeout=TIMEOUT_S)) == (True, ("", ""))


def test_a_client_with_keepalive_goes_on_after_the_server_has_closed_an_idle_connection(user):
    client = """import http.client, socket, time
connection = http.client.HTTPSConnection("api.example.com")
for path in "/then-close", "/":
    connection.request("GET", path)
    print(connection.getresponse().read())
    connection.sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
    connection.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    time.sleep(4 if path != "/" else 0)"""
    done = user.run(OPTION, "python3", "-c", client)
    assert (done.stdout, done.stderr) == ("b'none\\n'\n" * 2, "")
