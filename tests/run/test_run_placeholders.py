"""Where a key replaces its placeholder, for `juneau run --key`."""

import base64

import h11
import pytest

from juneau.run.keys.placeholders import KeyedHost
from juneau.services.forwarding import request_checks
from juneau.services.forwarding.masking import mask
from juneau.services.forwarding.refusal import Refusal
from juneau.services.forwarding.upstream import Upstream

HOST = "api.example.com"
SERVER = Upstream(HOST, HOST, 443)
KEY = "sk-the-real-key-123"
SHOWN = "sk-a-placeholder-00"


def basic(text):
    return "Basic " + base64.b64encode(text.encode()).decode()


def new_host(*, allows_other_keys=False, report=print):
    return KeyedHost(
        SERVER, {SHOWN.encode(): KEY.encode()}, allows_other_keys=allows_other_keys, report=report
    )


def route(host, *headers, target="/"):
    head = h11.Request(method="GET", target=target, headers=[("Host", HOST), *headers])
    return host.route(request_checks.check(head, HOST, allows_every_method=True))


@pytest.mark.parametrize(
    ("name", "given", "sent"),
    [
        ("Authorization", f"Bearer {SHOWN}", f"Bearer {KEY}"),
        ("authorization", f"token {SHOWN}", f"token {KEY}"),
        ("Authorization", SHOWN, KEY),
        ("Authorization", basic(f"ada:{SHOWN}"), basic(f"ada:{KEY}")),
        ("Authorization", basic(f"{SHOWN}:"), basic(f"{KEY}:")),
        ("Authorization", f"Token token={SHOWN}", f"Token token={KEY}"),
        ("Authorization", f'Token token="{SHOWN}"', f'Token token="{KEY}"'),
        ("Authorization", f"key={SHOWN}", f"key={KEY}"),
        ("X-Api-Key", SHOWN, KEY),
        ("x_goog_api_key", SHOWN, KEY),
        ("PRIVATE-TOKEN", SHOWN, KEY),
        ("DD-APPLICATION-KEY", SHOWN, KEY),
        ("X-Figma-Token", SHOWN, KEY),
        ("CF-Access-Client-Secret", SHOWN, KEY),
        ("Helicone-Auth", f"Bearer {SHOWN}", f"Bearer {KEY}"),
        ("X-Serverless-Authorization", f"Bearer {SHOWN}", f"Bearer {KEY}"),
    ],
)
def test_the_key_replaces_a_whole_credential_and_its_echo_is_what_the_client_has_sent(name, given, sent):
    found = route(new_host(), (name, given))
    assert found.headers == [(name.encode(), sent.encode())]
    assert mask(sent.encode(), found.masks) == given.encode()


@pytest.mark.parametrize(
    "headers",
    [
        [("Authorization", "Bearer mine")],
        [("Authorization", f"Bearer {SHOWN}x")],
        [("Authorization", f"Bearer mine {SHOWN}")],
        [("Authorization", basic("ada:mine"))],
        [("Authorization", "Basic !")],
        [("Authorization", "Token token=mine")],
        [("Authorization", f"Token token=mine,key={SHOWN}")],
        [("Authorization", f"Token realm={SHOWN}")],
        [("Authorization", f"Bearer {SHOWN}"), ("X-Api-Key", "mine")],
        [("Authorization", f"Bearer {SHOWN}"), ("Authorization", "Bearer mine")],
    ],
)
def test_another_credential_passes_only_if_that_is_allowed(headers):
    with pytest.raises(Refusal, match="--allow-other-keys"):
        route(new_host(), *headers)
    name, value = headers[-1]
    assert route(new_host(allows_other_keys=True), *headers).headers[-1] == (name.encode(), value.encode())


def test_a_key_may_be_both_user_and_password():
    host = KeyedHost(SERVER, {b"place:holder": b"ada:real-key"}, allows_other_keys=False, report=print)
    found = route(host, ("Authorization", basic("place:holder")))
    assert found.headers == [(b"Authorization", basic("ada:real-key").encode())]
    assert mask(basic("ada:real-key").encode(), found.masks) == basic("place:holder").encode()


def test_no_override_can_ask_for_a_trace():
    with pytest.raises(Refusal, match="overrides the method"):
        route(new_host(), ("X-HTTP-Method-Override", "trace"))


def test_an_escaped_echo_shows_the_placeholder_with_padding():
    host = KeyedHost(SERVER, {b"placeholder": b"real/key+0="}, allows_other_keys=False, report=print)
    masks = route(host, ("Authorization", basic("ada:placeholder"))).masks
    assert mask(b"/login?key=real%2Fkey%2B0%3D", masks) == b"/login?key=placeholder******"


@pytest.mark.parametrize("value", ["", "Bearer"])
def test_an_empty_credential_is_none(value):
    assert route(new_host(), ("Authorization", value)).headers == [(b"Authorization", value.encode())]


def test_elsewhere_the_placeholder_stays_and_the_user_is_told():
    lines = []
    assert route(new_host(report=lines.append), ("User-Agent", SHOWN), target=f"/?key={SHOWN}").headers == []
    assert [each.partition(" (")[0] for each in lines] == [
        f"{HOST} got the placeholder in the header User-Agent",
        f"{HOST} got the placeholder in the URL",
    ]


@pytest.mark.parametrize(
    "header",
    [
        ("Idempotency-Key", SHOWN),
        ("X-Amz-Meta-Api-Key", SHOWN),
        ("Proxy-Authorization", SHOWN),
        ("X-Figma-Token", f"a b {SHOWN}"),
        ("X-Figma-Token", "other-placeholder"),
    ],
)
def test_a_placeholder_that_stays_is_named_also_beside_one_that_is_replaced(header):
    lines = []
    keys, variables = {SHOWN.encode(): KEY.encode()}, {b"other-placeholder": "OTHER"}
    host = KeyedHost(SERVER, keys, allows_other_keys=False, report=lines.append, variables=variables)
    found = route(host, ("X-Api-Key", SHOWN), header)
    assert [name for name, value in found.headers if KEY.encode() in value] == [b"X-Api-Key"]
    assert [each.partition(" (")[0] for each in lines] == [
        f"{HOST} got the placeholder in the header {header[0]}"
    ]


def test_a_placeholder_is_found_at_every_cut_of_a_body():
    body = f"a={SHOWN}".encode()
    for position in range(1, len(body)):
        lines = []
        watch = route(new_host(report=lines.append)).watch_body
        watch(body[:position])
        watch(body[position:])
        assert len(lines) == 1


def test_a_header_that_is_only_named_like_a_credential_may_have_any_value():
    assert route(new_host(), ("X-CSRF-Token", "mine")).headers == [(b"X-CSRF-Token", b"mine")]


def test_a_signature_of_aws_passes_only_if_it_is_the_commands_own_and_allowed():
    own = "Authorization", "AWS4-HMAC-SHA256 Credential=mine/eu, Signature=0"
    assert route(new_host(allows_other_keys=True), own).headers[0][1] == own[1].encode()
    with pytest.raises(Refusal, match=r"signature of AWS, which --key cannot make$"):
        route(new_host(), own)
    with pytest.raises(Refusal, match="signature of AWS"):
        route(new_host(allows_other_keys=True), target=f"/?X-Amz-Credential={SHOWN}&X-Amz-Signature=0")


def test_no_encoded_form_is_forgotten_to_make_room_for_another():
    host = new_host()
    for number in [*range(32), 0]:
        route(host, ("Authorization", basic(f"user{number}:{SHOWN}")))
    with pytest.raises(Refusal, match="32 other user names"):
        route(host, ("Authorization", basic(f"another:{SHOWN}")))
    assert mask(basic(f"user0:{KEY}").encode(), route(host).masks) == basic(f"user0:{SHOWN}").encode()
