"""Normalizes whatever a Pod sends into an RFC 5424 message that names the Pod."""

from __future__ import annotations

import re
import time
from datetime import UTC, datetime
from typing import Final, NamedTuple

_ENTERPRISE: Final = b"@32473"
"""The suffix of our structured data ids. It has the enterprise number that RFC 5612 reserves for examples,
because juneau has none of its own.
"""
_FORGED: Final = re.compile(b"vpc" + _ENTERPRISE, re.IGNORECASE)
_USER_NOTICE: Final = b"<13>"
_HEAD_BYTES: Final = 8192
"""The number of bytes within which the header and the structured data of an RFC 5424 message must end.
Otherwise it counts as malformed, and they become a part of its text. This limits the time to check them.
"""

_PRIORITY: Final = rb"<(?:1[0-8]\d|19[01]|[1-9]?\d)>"
_DATE: Final = rb"(?:19|20)\d\d-(?:0[1-9]|1[0-2])-(?:0[1-9]|[12]\d|3[01])"
"""The pattern of a date from 1900 to 2099. With a later year, rsyslog does not parse the structured data,
which names the sending Pod.
"""
_MINUTE: Final = rb"(?:[01]\d|2[0-3]):[0-5]\d"
_TIME: Final = rb"%bT%b:[0-5]\d(?:\.\d{1,6})?(?:Z|[+-]%b)" % (_DATE, _MINUTE, _MINUTE)
_NAME: Final = rb"[!#-<>-\[^-~]{1,32}"
"""The pattern of a name in structured data. Unlike in RFC 5424 it has no backslash, because rsyslog would
miss the bracket after it, and then the element that names the sending Pod.
"""
_ELEMENT: Final = rb'\[%b(?: %b="[^"\\\]]*(?:\\.[^"\\\]]*)*")*\]' % (_NAME, _NAME)
_RFC_5424: Final = re.compile(
    rb"(%b1 (?:-|%b) [!-~]{1,255} [!-~]{1,48} [!-~]{1,128} [!-~]{1,32} )(?:-|((?:%b)+))"
    % (_PRIORITY, _TIME, _ELEMENT)
)
"""The beginning of an RFC 5424 message. Its groups are the header and the structured data."""
_RFC_3164: Final = re.compile(
    rb"(%b)(?:(?:\w{3} [ \d]\d [\d:]{8} (?:[\w.-]{1,255} )?)?([\w./-]{1,48})(?:\[(\d{1,10})\])?: )?"
    % _PRIORITY
)
"""The beginning of an RFC 3164 message. Its groups are the priority and, if the text begins as usual, the
program and its process id.
"""


class Origin(NamedTuple):
    """The sender of a message. A field is "" if it is unknown. Kubernetes allows no name that would need
    escaping.
    """

    vpc: str
    subnet: str
    ns: str
    pod: str
    ip: str
    node: str


_ORIGIN: Final = " ".join(f'{name}="%s"' for name in Origin._fields)


def with_origin(data: bytes, origin: Origin, number: int, *, is_cut: bool) -> tuple[bytes, bool]:
    """Return the message `data` in RFC 5424 form, with `origin` as its first structured data element, and
    whether `data` was well-formed syslog.

    The element also has the sequence number `number`, and with `is_cut` a mark that the message was
    truncated.
    """
    if _ENTERPRISE in data:  # also in the text: some sinks read the end of a long message as a new one
        data = _FORGED.sub(b"pod" + _ENTERPRISE, data)
    mark = b' truncated="true"' if is_cut else b""
    element = b'[vpc%b %b seq="%d"%b]' % (_ENTERPRISE, (_ORIGIN % origin).encode(), number, mark)
    new = _RFC_5424.match(data, 0, _HEAD_BYTES)
    if new:
        text = data[new.end() :]
        if text[:1] in (b"", b" "):
            return b"".join((new[1], element, new[2] or b"", text)), True
    old = _RFC_3164.match(data)
    priority, program, pid = old.groups(b"-") if old else (_USER_NOTICE, b"-", b"-")
    text = data.removeprefix(priority)
    now = datetime.fromtimestamp(time.time(), UTC).isoformat()
    time_and_host = f"{now} {origin.pod or origin.ip}".encode()
    message = b"%b1 %b %b %b - %b %b" % (priority, time_and_host, program, pid, element, text)
    return message, old is not None and not text.startswith(b"1 ")
