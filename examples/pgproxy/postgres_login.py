"""The first messages of PostgreSQL's protocol, up to the login. The proxy understands no later message.

See the chapter "Frontend/Backend Protocol" of PostgreSQL's manual, and RFC 5802 for SCRAM.
"""

import asyncio
import hashlib
import hmac
import logging
import secrets
import struct
from base64 import b64decode, b64encode

log = logging.getLogger(__name__)

TIMEOUT_S = 10
MAX_MESSAGE_BYTES = 10_000  # PostgreSQL's own limit for a startup message
CANCEL_REQUEST = 80877102
ENCRYPTION_REQUESTS = 80877103, 80877104  # for TLS, and for GSSAPI
SASL, SASL_CONTINUE, SASL_FINAL = 10, 11, 12  # the server's steps of a login with SCRAM


async def log_in(reader, writer, server, user, password):
    """Read the client's startup message, and log in at `server` as `user`, to the database of that name.

    Return the streams of the server, whose next message tells the client that it is logged in. If the login
    fails, tell the client, and return None.
    """
    startup = await read_startup(reader, writer)
    if startup is None:
        return None

    code, content = startup
    upstream_writer = None
    try:
        async with asyncio.timeout(TIMEOUT_S):
            upstream_reader, upstream_writer = await asyncio.open_connection(*server)
            if code == CANCEL_REQUEST:
                # psql sends this for Ctrl-C. It needs no login, because it has the session's random key.
                upstream_writer.write(message(b"", struct.pack("!I", code) + content))
            else:
                upstream_writer.write(message(b"", struct.pack("!I", code) + with_user(content, user)))
                await authenticate(upstream_reader, upstream_writer, writer, password)
    except BaseException as error:
        if upstream_writer is not None:
            upstream_writer.close()
        if not isinstance(error, OSError | EOFError | ValueError):
            raise
        log.warning("cannot log in as %s: %r", user, error)  # for operators; Pods learn nothing of the server
        write_error(writer, "the proxy cannot log in")
        return None
    return upstream_reader, upstream_writer


async def refuse(reader, writer, why):
    """Answer the client's startup message with an error. psql would not show an earlier error."""
    if await read_startup(reader, writer) is not None:
        write_error(writer, why)


async def read_startup(reader, writer):
    """Return the code and the content of the client's startup message, or None if it sends no valid one."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            for _ in range(len(ENCRYPTION_REQUESTS) + 1):
                code, content = await read_body(reader)
                if code not in ENCRYPTION_REQUESTS:
                    return code, content
                writer.write(b"N")  # a Pod's packets to a service never leave its node
    except (TimeoutError, ValueError):
        pass
    write_error(writer, "expected the startup message of PostgreSQL")
    return None


async def read_body(reader):
    """Read a message from its length on. Return its first four bytes as a number, and the other bytes."""
    (length,) = struct.unpack("!I", await reader.readexactly(4))
    if not 8 <= length <= MAX_MESSAGE_BYTES:
        raise ValueError(f"a message of {length} bytes")
    body = await reader.readexactly(length - 4)
    return int.from_bytes(body[:4]), body[4:]


def with_user(parameters, user):
    """Return the parameters of a startup message, with `user` as both the user and the database."""
    words = parameters.split(b"\0")
    given = {name: value for name, value in zip(words[::2], words[1::2], strict=False) if name}
    given[b"user"] = given[b"database"] = user.encode()
    return b"".join(b"%s\0%s\0" % pair for pair in given.items()) + b"\0"


async def authenticate(reader, writer, client_writer, password):
    """Log in with SCRAM-SHA-256, and check that the server knows the password too."""

    async def expect(step):
        kind = await reader.readexactly(1)
        code, content = await read_body(reader)
        if kind == b"v":  # the server supports only an older version of the protocol than the client
            client_writer.write(message(kind, struct.pack("!I", code) + content))
            return await expect(step)
        if (kind, code) != (b"R", step):
            raise PermissionError(f"the server answers {kind + struct.pack('!I', code) + content!r:.300}")
        return content

    await expect(SASL)
    nonce = secrets.token_hex(16).encode()
    first = b"n=,r=" + nonce
    writer.write(message(b"p", b"SCRAM-SHA-256\0" + struct.pack("!I", len(first) + 3) + b"n,," + first))

    challenge = await expect(SASL_CONTINUE)
    both_nonces, salt, iterations = (field[2:] for field in challenge.split(b",")[:3])
    if not both_nonces.startswith(nonce):
        raise PermissionError("the server has answered another login")
    # In a thread, because it takes milliseconds, in which all other VPCs would wait.
    key = await asyncio.to_thread(hashlib.pbkdf2_hmac, "sha256", password, b64decode(salt), int(iterations))

    final = b"c=biws,r=" + both_nonces
    transcript = b",".join([first, challenge, final])
    client_key = sign(key, b"Client Key")
    signature = sign(hashlib.sha256(client_key).digest(), transcript)
    proof = bytes(a ^ b for a, b in zip(client_key, signature, strict=True))
    writer.write(message(b"p", final + b",p=" + b64encode(proof)))

    expected = b"v=" + b64encode(sign(sign(key, b"Server Key"), transcript))
    if not hmac.compare_digest(await expect(SASL_FINAL), expected):
        raise PermissionError("the server does not know the password")


def sign(key, text):
    return hmac.digest(key, text, "sha256")


def message(kind, body):
    return kind + struct.pack("!I", len(body) + 4) + body


def write_error(writer, text):
    writer.write(message(b"E", b"SFATAL\0C28000\0M%s\0\0" % text.encode()))
