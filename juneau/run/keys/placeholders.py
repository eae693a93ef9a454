"""For `juneau run --key`: the client sends a placeholder, and the server gets the key in its place.

A key replaces its placeholder only where that is a header's whole credential. In another header, the URL or
the body, the server might store the key, or show it in a form that masking does not recognise.

The whole credential may also be written as `Token token=KEY`, or be both parts of Basic authentication if the
key is `user:password`. A placeholder that stays in a request is reported, unless it is encoded or in a
WebSocket message.

If an answer has the key with characters escaped for JSON or a URL, stars after the placeholder keep the
answer's length.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Callable, Mapping
from typing import Final

from juneau.run.keys import Server
from juneau.services.forwarding.exchange import Route
from juneau.services.forwarding.headers import METHOD_OVERRIDES, Headers, normalized
from juneau.services.forwarding.masking import Mask, with_escaped_forms
from juneau.services.forwarding.refusal import Reason, Refusal
from juneau.services.forwarding.request_checks import CheckedRequest
from juneau.services.forwarding.upstream import Upstream

_CREDENTIAL_HEADER: Final = re.compile(
    rb"authorization|(.*-)?(api-?key|api-token|auth-key|auth-token|access-token|subscription-(key|token))"
    rb"|(private|job|deploy|circle|x-vault)-token"
)
"""The headers that surely carry a credential. Any other value than a placeholder is refused there."""
_LIKE_CREDENTIAL: Final = re.compile(
    rb"(key|token|secret|password|credentials?|auth|authorization|authentication)(-|$)"
)
"""The headers in which the key replaces a placeholder. Other values pass, because many are no credentials."""
_NO_CREDENTIAL: Final = re.compile(
    rb"(^|-)(metadata|idempotency|idempotence|cache|partition|routing|surrogate)-|^(sec|proxy|x-forwarded)-"
)
"""The headers that get no key in spite of their names: servers store them, or they are for one hop only."""
_AWS_SIGNATURE: Final = re.compile(rb"^AWS4-|[?&]X-Amz-Signature=")
_AS_PARAMETER: Final = re.compile(rb'((?:token|key|api_?key)=("?))(.+)\2', re.IGNORECASE)
"""A credential as in `Authorization: Token token="KEY"`, which PagerDuty and applications of Rails take."""
_MOST_BASIC_FORMS: Final = 32
"""Each user name of Basic authentication encodes the key differently, and each form slows masking down."""


def _may_get_key(name: bytes) -> bool:
    if b"-meta-" in name:  # object stores keep such a header with the object, which may be public
        return False
    is_like_credential = _LIKE_CREDENTIAL.search(name) and not _NO_CREDENTIAL.search(name)
    return bool(is_like_credential or _CREDENTIAL_HEADER.fullmatch(name))


class KeyedHost:
    """One port of a host, with the keys that it gets."""

    def __init__(
        self,
        server: Upstream,
        keys: Mapping[bytes, bytes],
        *,
        allows_other_keys: bool,
        report: Callable[[str], None],
        variables: Mapping[bytes, str] | None = None,
    ) -> None:
        """`keys` maps each placeholder to its key. `report` gets lines for the user, which have no key.
        `variables` names the variable of each placeholder of the run, also of those for other hosts.
        """
        self._host = server.host
        self._keys = keys
        self._allows_other_keys = allows_other_keys
        self._report = report
        self._variables = variables or {}
        self._upstream = server
        # A URL or a form has a colon in another form, so only the part before it is searched for.
        self._searched = [each.partition(b":")[0] for each in {*keys, *self._variables}]
        self._sent_forms = [Mask(key, placeholder) for placeholder, key in keys.items()]
        self._masks = with_escaped_forms(*self._sent_forms)

    def route(self, request: CheckedRequest) -> Route:
        """Return the request's route, with keys in place of placeholders. Raises Refusal."""
        given = request.head.headers.raw_items()
        self._check_signature(request)

        own: Headers = []
        for name, value in given:
            compared = normalized(name)
            if compared == b"authorization" and self._is_first_try_of_git(request, value):
                continue
            sent = value
            if _may_get_key(compared):
                sent = self._with_key(value) or self._without_key(name, value)
                own.append((name, sent))
            elif compared in METHOD_OVERRIDES:  # Google's clients send a GET with a long URL as a POST
                own.append((name, value))
            if sent == value:
                self._look_for_placeholder(value, f"the header {name.decode():.40}")

        self._look_for_placeholder(request.target, "the URL")
        return Route(self._upstream, own, self._masks, self._body_watcher())

    def _is_first_try_of_git(self, request: CheckedRequest, value: bytes) -> bool:
        """If a remote's URL has a user, Git first sends that user with an empty password. It asks for the
        placeholder only after the server's 401, so the call must pass, but without that header.
        """
        if not request.headers.get(b"user-agent").startswith(b"git/") or self._allows_other_keys:
            return False
        try:
            login = base64.b64decode(value.removeprefix(b"Basic "), validate=True)
        except ValueError:
            return False
        return login.endswith(b":") and not self._has_placeholder(login)

    def _check_signature(self, request: CheckedRequest) -> None:
        """Raise Refusal for a call with a signature of AWS, unless it is made with the command's own key."""
        given = request.head.headers.raw_items()
        in_header = [value for name, value in given if name.lower() == b"authorization"]
        for text in (request.target, *in_header):
            is_refused = text in in_header and not self._allows_other_keys
            if _AWS_SIGNATURE.search(text) and (is_refused or self._has_placeholder(text)):
                cause = "it has a signature of AWS, which --key cannot make"
                raise Refusal(Reason.NO_RULE, f"denied a call to {self._host}: {cause}")

    def _has_placeholder(self, text: bytes) -> bool:
        return any(each in text for each in self._searched)

    def _look_for_placeholder(self, text: bytes, place: str) -> None:
        if self._has_placeholder(text):
            rule = "its key replaces it only as the whole credential of a header such as Authorization"
            if not any(each.partition(b":")[0] in text for each in self._keys):
                rule = "its key is for another host"
            self._report(f"{self._host} got the placeholder in {place} ({rule})")

    def _body_watcher(self) -> Callable[[bytes], None]:
        overlap = max(map(len, self._searched), default=1)
        tail = b""

        def watch(piece: bytes) -> None:
            nonlocal tail
            seam = tail + piece[:overlap]  # joining all of the piece would copy it
            self._look_for_placeholder(seam if self._has_placeholder(seam) else piece, "a request's body")
            tail = (tail + piece[-overlap:])[-overlap:]

        return watch

    def _with_key(self, value: bytes) -> bytes | None:
        """Return a header's value with the key, or None if its credential is not a placeholder."""
        words = value.split()
        if not 1 <= len(words) <= 2:
            return None
        *scheme, token = words
        real = self._keys.get(token)
        if scheme and scheme[0].lower() == b"basic":
            real = real or self._basic_credential(token)
        else:
            real = real or self._parameter_credential(token)
        return None if real is None else b" ".join([*scheme, real])

    def _without_key(self, name: bytes, value: bytes) -> bytes:
        """Return the value of a header that gets no key, or raise Refusal if it is another credential."""
        if any(word in self._keys.values() for word in value.split()):
            # Only the user learns this. In the refusal, it would let the command test guesses of the key.
            self._report(f"the command has read the real key for {self._host} somewhere (replace that key)")

        # Some SDKs send such a header with an empty key, beside the header that has the real one.
        is_empty = value.lower() in (b"", b"bearer", b"basic") or value.isspace()
        if is_empty or self._allows_other_keys or not _CREDENTIAL_HEADER.fullmatch(normalized(name)):
            return value
        # With a key of its own, the command could send data to an account of its own.
        cause = f"its header {name.decode():.40} has {self._describe_refused(value.split()[-1])}"
        raise Refusal(Reason.NO_RULE, f"denied a call to {self._host}: {cause}")

    def _describe_refused(self, token: bytes) -> str:
        """Return what the client has sent, and the remedy."""
        if token in self._variables and token not in self._keys:
            variable = self._variables[token]
            server = Server(self._host, self._upstream.port)
            remedy = f"if this host may get that key, add --key {variable}@{server}"
            return f"the placeholder of {variable}, which is for another host ({remedy})"
        return f"another credential than that of --key (add --allow-other-keys {self._host})"

    def _parameter_credential(self, token: bytes) -> bytes | None:
        """Return `token=KEY` for `token=PLACEHOLDER`, or None if the credential has another form."""
        found = _AS_PARAMETER.fullmatch(token)
        if found is None:
            return None
        beginning, quote, value = found.groups()
        if value not in self._keys:
            return None
        return beginning + self._keys[value] + quote

    def _basic_credential(self, token: bytes) -> bytes | None:
        """Return the encoded `user:password` with the key in it, or None if it has no placeholder."""
        try:
            decoded = base64.b64decode(token, validate=True)
        except ValueError:
            return None
        # The key itself may be `user:password`, as for `curl -u "$KEY"`.
        parts = [decoded] if decoded in self._keys else decoded.split(b":", 1)
        if self._keys.keys().isdisjoint(parts):
            return None

        real = base64.b64encode(b":".join(self._keys.get(part, part) for part in parts))
        shown = base64.b64encode(b":".join(parts))
        mask = Mask(real.rstrip(b"="), shown.rstrip(b"="))
        if mask not in self._sent_forms:
            # The server may echo this form in any later answer, so it is never forgotten.
            if len(self._sent_forms) >= len(self._keys) + _MOST_BASIC_FORMS:
                cause = f"the key was already sent with {_MOST_BASIC_FORMS} other user names"
                raise Refusal(Reason.NO_RULE, f"denied a call to {self._host}: {cause}")
            self._sent_forms.append(mask)
            self._masks = with_escaped_forms(*self._sent_forms)
        return real
