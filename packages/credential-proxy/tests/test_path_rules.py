"""Patterns for paths, compared with a plain definition and with what nginx and Caddy make of a path."""

import http.client
import os
import re
import shutil
import socket
import subprocess
import time
from contextlib import ExitStack, closing
from urllib.parse import unquote

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from juneau_credential_proxy.path_rules import AmbiguousPath, PathPattern, parse_path


def allows(pattern, path):
    try:
        return PathPattern(pattern).matches(parse_path(path))
    except AmbiguousPath:
        return False


@pytest.mark.parametrize(
    ("pattern", "allowed", "refused"),
    [
        ("/", ["/"], ["/a"]),
        ("/**", ["/", "/a", "/a/b/"], []),
        ("/a", ["/a"], ["/a/", "/ab", "/A", "/%61"]),
        ("/a/**", ["/a", "/a/", "/a/b/c", "/a/@b%2Fc", "/a/caf%C3%A9"], ["/ab", "/a%2Fb", "/b/a"]),
        ("/a/*", ["/a/b", "/a/b%20c"], ["/a", "/a/", "/a/b/c", "/a/b%2Fc"]),
        ("/a/*/issues", ["/a/b/issues"], ["/a/issues", "/a/b%2Fc/issues", "/a/b%3F/issues"]),
        ("/a.git/git-*-pack", ["/a.git/git-upload-pack"], ["/axgit/git-upload-pack", "/a.git/git-a/b-pack"]),
        ("/**/info/refs", ["/info/refs", "/a/b/info/refs"], ["/a/xinfo/refs", "/a/info/refs/x"]),
        ("/@shop%2F*", ["/@shop%2fleft-pad", "/@shop%2Fa"], ["/@shop/a", "/@shop%2Fa%2Fb"]),  # npm
        ("/models/*:run", ["/models/a:run"], ["/models/a:delete"]),
        ("/a%2Ab", ["/a%2ab"], ["/axb"]),
    ],
)
def test_examples(pattern, allowed, refused):
    assert [path for path in allowed + refused if allows(pattern, path)] == allowed


@pytest.mark.parametrize("pattern", ["", "a", "/a?b=1", "/a**", "/a/../b", "/a//b", "/a b", "/é", "/a;b"])
def test_a_pattern_that_could_never_work_is_invalid(pattern):
    with pytest.raises(ValueError):
        PathPattern(pattern)


@pytest.mark.parametrize(
    ("pattern", "path"),
    [("/**/a" * 20 + "/b", "/a" * 2000), ("/" + "*a" * 20 + "b", "/" + "a" * 4000)],
    ids=["**", "*"],
)
def test_many_wildcards_do_not_backtrack(pattern, path):
    """With backtracking, each would try more than 2000**20 / 20! places, so this test would never end."""
    assert not allows(pattern, path)


def by_definition(pattern, segments):
    """Return whether a list of a pattern's segments matches a list of a path's segments."""
    if not pattern:
        return not segments
    first, *rest = pattern
    if first == "**":
        return any(by_definition(rest, segments[skipped:]) for skipped in range(len(segments) + 1))
    expression = ".+" if first == "*" else ".*".join(map(re.escape, first.split("*")))
    return bool(segments and re.fullmatch(expression, segments[0], re.S)) and by_definition(
        rest, segments[1:]
    )


PATTERNS = st.lists(
    st.sampled_from(["a", "b", "*", "**", "**", "a*", "*b", "a*b*a", "*a*"]), min_size=1, max_size=5
)


@settings(max_examples=500, deadline=None)
@given(PATTERNS, st.lists(st.text("ab", min_size=1, max_size=4), max_size=6), st.booleans())
def test_patterns_match_as_defined(pattern, segments, ends_with_slash):
    if ends_with_slash or not segments:
        segments = [*segments, ""]
    assert allows("/" + "/".join(pattern), "/" + "/".join(segments)) == by_definition(pattern, segments)


# Each server answers with the path by which it would route the request.
NGINX = """daemon off; master_process off; pid pid; error_log stderr crit; events {}
http {
  access_log off; client_body_temp_path t; proxy_temp_path t;
  fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
  server { listen unix:FOLDER/nginx; return 200 $uri; }
}"""
CADDY = """{
  admin off
  auto_https off
}
http:// {
  bind unix/FOLDER/caddy
  uri strip_prefix /no-such-prefix  # it cleans the path
  respond "{path}"
}"""


def connect(path):
    connection = http.client.HTTPConnection("localhost")
    connection.sock = socket.socket(socket.AF_UNIX)
    with ExitStack() as on_failure:
        on_failure.callback(connection.close)
        connection.sock.connect(str(path))
        on_failure.pop_all()
    return closing(connection)


@pytest.fixture(scope="module")
def routed_paths(tmp_path_factory):
    """Return a function that gives the path that each server sees, or None where it refuses the request."""
    missing = [program for program in ("nginx", "caddy") if not shutil.which(program)]
    if missing:
        (pytest.fail if os.environ.get("JUNEAU_REQUIRE_ALL") else pytest.skip)(f"it needs {missing}")
    folder = tmp_path_factory.mktemp("servers")
    (folder / "nginx.conf").write_text(NGINX.replace("FOLDER", str(folder)))
    (folder / "Caddyfile").write_text(CADDY.replace("FOLDER", str(folder)))
    commands = {
        "nginx": ["nginx", "-p", folder, "-e", "stderr", "-c", "nginx.conf"],
        "caddy": ["caddy", "run"],
    }

    def ask(server, path):
        with connect(folder / server) as connection:
            connection.request("GET", path)
            answer = connection.getresponse()
            return answer.read().decode(errors="replace") if answer.status == 200 else None

    with ExitStack() as stack:
        for server, command in commands.items():
            env = {"PATH": os.environ["PATH"], "HOME": str(folder)}
            process = stack.enter_context(subprocess.Popen(command, cwd=folder, env=env))
            stack.callback(process.terminate)
            while True:
                assert process.poll() is None
                try:
                    ask(server, "/")
                    break
                except (FileNotFoundError, ConnectionRefusedError):
                    time.sleep(0.05)
        yield lambda path: {server: ask(server, path) for server in commands}


@pytest.mark.parametrize("path", ["/a/../b", "/a/%2e%2e/b", "/a/..%2fb", "//b"])
def test_the_servers_do_restructure_paths_that_the_proxy_refuses(routed_paths, path):
    routed = routed_paths(path)
    assert routed["nginx"] == "/b"
    assert routed["caddy"] in ("/b", unquote(path))  # depending on its version, it cleans before it decodes
    assert not allows("/**", path)


TRICKS = [
    "/",
    ".",
    "..",
    "%2e",
    "%2E",
    "%2f",
    "%2F",
    "%25",
    "%252e",
    ";",
    "\\",
    "%5c",
    "%3f",
    "%23",
    "%00",
    "%20",
]
PIECES = ["a", "b", "a", "b", "%61", "+", "@", ":", "*", "%C3%A9", "%ef%bc%8e", *TRICKS]
FILLERS = st.lists(st.sampled_from(PIECES), min_size=1, max_size=4).map("".join)


@settings(max_examples=1000, deadline=None)
@given(PATTERNS, st.lists(FILLERS, min_size=15, max_size=15))
@example(["a", "**"], ["..%2fb"] * 15)
@example(["a", "*", "b"], ["a%2fa"] * 15)
@example(["a", "*"], ["%2e"] * 15)
def test_an_allowed_path_is_inside_its_pattern_for_real_servers(routed_paths, pattern, fillers):
    # Only a path that looks like the pattern has a chance, so put something in the place of each wildcard.
    pattern_text = "/" + "/".join(pattern)
    remaining = iter(fillers)
    path = re.sub(r"\*+", lambda _: next(remaining), pattern_text)
    if not allows(pattern_text, path):
        return

    for server, routed in routed_paths(path).items():
        assert routed == unquote(path), server
        assert by_definition(pattern, routed.split("/")[1:]), server
