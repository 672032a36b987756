"""The secret's file, its tokens and its certificates, without a host."""

import hashlib
import os
import ssl
import subprocess
import sys
from contextlib import suppress

import pytest

from multiraft import ConfigError, TlsConfig
from multiraft.admin.tokens import Tokens
from multiraft.cli import main
from multiraft.client import Client
from multiraft.remote.settings import configure
from multiraft.secret import bearer, pinned_context, read_secrets
from multiraft.transport import authority
from multiraft.transport.authority import authorities_pem, tls_for_clients, tls_for_hosts, token_of
from multiraft.transport.strangers import RECENT_S, Strangers
from multiraft.transport.tls import new_context

OLD, NEW, FOREIGN = (bytes([each]) * 32 for each in range(3))
LINE = f"multiraft-secret:{OLD.hex()}"


def run(capsys, *words):
    status = main.run([*map(str, words)])
    return status, "".join(capsys.readouterr())


def shaken(client_context, server_context, name="multiraft"):
    """Both ends after a handshake in memory. Raises: ssl.SSLError."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    ends = client_context.wrap_bio(down, up, server_hostname=name), server_context.wrap_bio(up, down, True)
    for end in ends * 4:
        with suppress(ssl.SSLWantReadError):
            end.do_handshake()
    return ends


def test_what_follows_from_a_secret_never_changes():
    """Hosts of different releases share it, and clients keep their tokens."""
    assert bearer(OLD, "data") == "mr1.data.xL2a-BH79xL-HRQi1Tecd54-P8RywtHwtiyVAO_TUeQ"
    assert (
        hashlib.sha256(token_of(OLD, "data").encode()).hexdigest()[:32] == "8f96e998a9049d898fd99e0012df4c3a"
    )


def test_the_commands_make_a_private_file_and_never_replace_one(capsys, tmp_path):
    path = tmp_path / "secret"
    assert run(capsys, "secret", "new", path) == (0, "")
    assert path.stat().st_mode & 0o777 == 0o600
    (first,) = read_secrets(path)
    assert run(capsys, "secret", "new", path)[0] == 2
    path.write_text(path.read_text().strip())
    path.chmod(0o640)
    assert run(capsys, "secret", "new", path, "--add") == (0, "")
    assert "two secrets" in run(capsys, "secret", "new", path, "--add")[1]
    old, new = read_secrets(path)
    assert (old, path.stat().st_mode & 0o777) == (first, 0o640)
    assert run(capsys, "secret", "token", path) == (0, token_of(new, "data") + "\n")
    assert run(capsys, "secret", "ca", path) == (0, authorities_pem([new]))


@pytest.mark.parametrize(
    ("before", "after", "encoding"), [("\ufeff", "\r\n", "utf-8"), ("\n ", "", "utf-16")]
)
def test_a_file_is_read_as_editors_save_it(tmp_path, before, after, encoding):
    (path := tmp_path / "secret").write_bytes(f"{before}{LINE}{after}".encode(encoding))
    assert read_secrets(path) == (OLD,)


@pytest.mark.parametrize(
    "text", ["", "correct horse", OLD.hex(), LINE[:-1], LINE + "\nx", token_of(OLD, "admin")[:99]]
)
def test_anything_else_is_refused_and_not_shown(tmp_path, text):
    (path := tmp_path / "secret").write_text(text)
    with pytest.raises(ConfigError, match="multiraft secret new") as caught:
        read_secrets(path)
    assert not text or text[-20:].strip() not in str(caught.value)


def test_a_token_that_is_cut_short_anywhere_is_refused_and_never_sent_in_cleartext():
    token = token_of(OLD, "data")
    for length in range(len("mr1."), len(token)):
        with pytest.raises(ConfigError):
            configure(["127.0.0.1:1"], token=token[:length])
    with pytest.raises(ConfigError, match="cut short"):
        Client(["127.0.0.1:1"], http_token=token[:-9])
    with pytest.raises(ConfigError, match="no certificates"):
        configure(["127.0.0.1:1"], token=token, tls=TlsConfig(cert="a", key="b", ca="c"))


def test_each_role_includes_those_before_it():
    tokens = Tokens.of([OLD, NEW], insecure=False)

    def status(secret, has, needs):
        return getattr(tokens.refusal(f"Bearer {token_of(secret, has)}", needs), "status", 200)

    roles = ("metrics", "data", "admin")
    for secret in (OLD, NEW):
        found = [[status(secret, has, needs) for needs in roles] for has in roles]
        assert found == [[200, 403, 403], [200, 200, 403], [200, 200, 200]]
    assert status(FOREIGN, "admin", "metrics") == 401
    promoted = token_of(OLD, "data").replace("mr1.data", "mr1.admin")
    assert tokens.refusal(f"Bearer {promoted}", "metrics").status == 401


@pytest.mark.parametrize("ours", [[OLD], [OLD, NEW], [NEW], [FOREIGN]])
@pytest.mark.parametrize("theirs", [[OLD], [OLD, NEW], [NEW, OLD], [NEW]])
def test_two_parties_trust_each_other_if_they_share_a_secret(ours, theirs):
    for_clients = tls_for_clients(theirs, ["*.example.org"])
    for client, server in (
        (tls_for_hosts(ours).client, tls_for_hosts(theirs).server),
        (ssl.create_default_context(cadata=authorities_pem(ours)), for_clients),
        *([(pinned_context(token_of(ours[0], "data"), ""), for_clients)] if len(ours) == 1 else []),
    ):
        if {*ours} & {*theirs}:
            assert [end.version() for end in shaken(client, server, "a.example.org")] == ["TLSv1.3"] * 2
        else:
            with pytest.raises(ssl.SSLCertVerificationError):
                shaken(client, server)


def test_a_change_leaves_nothing_that_keeps_the_old_secret_valid():
    during, _ = shaken(tls_for_hosts([OLD, NEW]).client, tls_for_hosts([OLD, NEW]).server)
    seen = "".join(map(ssl.DER_cert_to_PEM_cert, during.get_unverified_chain())).encode()
    chain, key = authority._credentials([OLD], ["multiraft"], dials=True)
    authority._load(outdated := new_context(ssl.PROTOCOL_TLS_SERVER, []), chain + seen, key)
    for client in (tls_for_hosts([NEW]).client, pinned_context(token_of(NEW, "data"), "")):
        with pytest.raises(ssl.SSLCertVerificationError):
            shaken(client, outdated)


def test_a_large_write_leaves_no_large_buffer():
    client, server = shaken((tls := tls_for_hosts([OLD])).client, tls.server)
    write, sizes, data = client.write, [], os.urandom(1_000_001)
    client.write = lambda part: sizes.append(len(part)) or write(part)
    assert server.unseal(client.seal(data)) == data
    assert max(sizes) == 64 << 10


def test_a_token_makes_no_host():
    with pytest.raises(ssl.SSLError, match="CERTIFICATE"):
        shaken(pinned_context(token_of(OLD, "admin"), ""), tls_for_hosts([OLD]).server)


def test_other_programs_may_use_tls_1_2_and_get_http_1():
    client = ssl.create_default_context(cadata=authorities_pem([OLD]))
    client.maximum_version = ssl.TLSVersion.TLSv1_2
    client.set_alpn_protocols(["h2", "http/1.1"])
    end, _ = shaken(client, tls_for_clients([OLD], []))
    assert (end.version(), end.selected_alpn_protocol()) == ("TLSv1.2", "http/1.1")


def test_records_are_read_however_the_socket_cuts_them():
    tls, data = tls_for_hosts([OLD]), os.urandom(50_000)
    for step in (1, 4097, 16_406, 1 << 20):
        client, server = shaken(tls.client, tls.server)
        sealed = client.seal(data[:7]) + client.seal(data[7:])
        server.incoming.write(sealed[:20_000])
        found = server.read(7) + server.read(5) + server.read_ahead()  # the first two are trio's
        found += b"".join(server.unseal(sealed[at : at + step]) for at in range(20_000, len(sealed), step))
        assert found == data
    with pytest.raises(ssl.SSLError):
        server.unseal([client.seal(b"lost"), client.seal(b"out of order")][1])


def test_strangers_are_listed_for_ten_minutes():
    now = [0]
    strangers = Strangers(lambda: now[0])
    strangers.note("10.0.0.9")
    now[0] = RECENT_S
    strangers.note("10.0.0.8")
    assert strangers.listed() == "10.0.0.8 (0 s ago), 10.0.0.9 (600 s ago)"
    now[0] += 1
    assert strangers.listed() == "10.0.0.8 (1 s ago)"
    for each in range(1000):
        strangers.note(f"10.1.0.{each}")
    assert strangers.listed().endswith(" and 240 more")


def test_a_client_with_a_token_does_not_import_cryptography():
    program = f"""
import sys
from multiraft.cli.admin import open_api
from multiraft.client import Client
Client(["127.0.0.1:1"], http_token="{token_of(OLD, "data")}")
sys.exit("cryptography" in sys.modules)
"""
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
