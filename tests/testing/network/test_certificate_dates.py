"""OpenSSL reads the real clock, so a certificate that is made in virtual time fails with an explanation."""

import pytest

pytest_plugins = ["pytester"]
pytestmark = pytest.mark.slow

TESTS = """
import asyncio, socket, ssl
from datetime import UTC, datetime, timedelta
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization as forms
from cryptography.hazmat.primitives.asymmetric import ec

def contexts(file):
    key, name = ec.generate_private_key(ec.SECP256R1()), x509.Name.from_rfc4514_string("CN=test")
    now = datetime.now(UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1)
    builder = builder.not_valid_before(now - timedelta(1)).not_valid_after(now + timedelta(1))
    private = key.private_bytes(forms.Encoding.PEM, forms.PrivateFormat.PKCS8, forms.NoEncryption())
    file.write_bytes(builder.sign(key, hashes.SHA256()).public_bytes(forms.Encoding.PEM) + private)
    for protocol in ssl.PROTOCOL_TLS_SERVER, ssl.PROTOCOL_TLS_CLIENT:
        context = ssl.SSLContext(protocol)
        context.load_cert_chain(file)
        context.load_verify_locations(file)
        yield context

def greet(reader, writer):
    writer.write(b"x")
    writer.close()

async def ask(client):
    reader, writer = await asyncio.open_connection("test", 443, ssl=client)
    assert await reader.read() == b"x"
    writer.close()

@pytest.mark.parametrize("verifier", ["asyncio", "blocking", "server"])
def test_tls(juneau_network, juneau_host, tmp_path, verifier):
    server, client = contexts(tmp_path / "pem")
    if verifier == "server":
        server.verify_mode = ssl.CERT_REQUIRED
        client.check_hostname = False
        client.verify_mode = ssl.CERT_NONE
    juneau_network.complete(asyncio.start_server(greet, port=443, ssl=server), on=juneau_host)
    if verifier == "blocking":
        with client.wrap_socket(socket.create_connection(("test", 443)), server_hostname="test") as sock:
            assert sock.recv(1) == b"x"
    else:
        juneau_network.run(ask(client), on=juneau_host)

@pytest.fixture
def juneau_date():
    return {date}
"""


def run_at(pytester, date):
    pytester.makepyfile(TESTS.format(date=date))
    return pytester.runpytest_subprocess("-p", "juneau.testing.network.plugin", "-p", "no:asyncio")


@pytest.mark.parametrize("year", [2020, 2100])
def test_the_failure_names_the_virtual_date_and_the_remedy(pytester, year):
    result = run_at(pytester, f"datetime({year}, 1, 1, tzinfo=UTC)")
    result.assert_outcomes(failed=3)

    error = f"E *SSLCertVerificationError*virtual date is {year}-01-01*juneau_date*"
    section = f"A host has refused a certificate*{year}-01-01*juneau_date*"
    result.stdout.fnmatch_lines([error, section, error, section, "*test_tls*server*", section])


def test_the_remedy_works(pytester):
    run_at(pytester, "datetime.now(UTC)").assert_outcomes(passed=3)
