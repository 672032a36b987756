"""Real hosts with a secret, asked from loopback and through this machine's network address."""

import os
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
import redis
import trio

from multiraft import NoLeader, sync
from multiraft.client import Client
from multiraft.database_errors import AccessDenied
from tests.cli.helpers import multiraft
from tests.kv.redis.servers import until
from tests.kv.redis.test_port import own_address
from tests.processes.launcher import serve_hosts
from tests.security.credentials import Secret, bearer

pytestmark = pytest.mark.slow
OWN_TOKEN, PASSWORD = "a-token-of-our-own", "a-password-of-our-own"


def ask(method, url, token=None, verify=False, **more):
    return httpx.request(
        method, url, headers=bearer(token), verify=verify, trust_env=False, timeout=60, **more
    )


def is_ready(host):
    try:
        return ask("GET", f"{host.url}/ready").is_success
    except httpx.TransportError:
        return False


@pytest.fixture(scope="module")
def secret(tmp_path_factory):
    return Secret(tmp_path_factory.mktemp("secret"))


@pytest.fixture(scope="module")
def hosts(tmp_path_factory, secret):
    """The first serves clients on all addresses. The second has a token and a password of its own too."""
    with serve_hosts(folder := tmp_path_factory.mktemp("hosts"), 2, redis=True) as started:
        first, second = started
        local = first.http, first.redis
        first.http, first.redis = (each.replace("127.0.0.1", "0.0.0.0") for each in local)
        first.start("--secret-file", secret.path, peers=started)
        first.http, first.redis = local
        (folder / "own.toml").write_text(f'[kv]\nhttp_token = "{OWN_TOKEN}"\nredis_password = "{PASSWORD}"')
        second.start("--secret-file", secret.path, "--config", folder / "own.toml", peers=started)
        until(lambda: all(map(is_ready, started)))
        yield started
        assert not any(each[10:40] in first.log + second.log for each in secret.tokens.values())


@pytest.fixture
def outside():
    return own_address() or pytest.skip("this machine has no address but its loopback's")


@pytest.mark.parametrize("scheme", ["https", "http"])
def test_each_route_wants_its_role(hosts, secret, tmp_path, scheme):
    tokens = None, Secret(tmp_path).tokens["admin"], *secret.tokens.values()
    for path, wanted in {
        "/ready": [200, 200, 200, 200, 200],
        "/page/page.js": [200, 200, 200, 200, 200],
        "/metrics": [401, 401, 200, 200, 200],
        "/kv/none": [401, 401, 403, 404, 404],
        "/kv": [401, 401, 403, 200, 200],
        "/openapi.json": [401, 401, 403, 200, 200],
        "/db/v1": [401, 401, 403, 426, 426],
        "/admin/groups": [401, 401, 403, 403, 200],
        "/admin/cluster/health": [401, 401, 403, 403, 200],
    }.items():
        answers = [ask("GET", f"{scheme}://{hosts[0].http}{path}", each, secret.context()) for each in tokens]
        assert [each.status_code for each in answers] == wanted, path
    assert "role admin, not data" in answers[3].json()["reason"]


def test_from_the_network_a_token_counts_only_with_tls(hosts, secret, outside):
    address, token = hosts[0].http.replace("127.0.0.1", outside), secret.tokens["admin"]
    (context := secret.context()).check_hostname = False
    for method, path, size in (("PUT", "/kv/a", 1), ("PUT", "/kv/a", 900_000), ("GET", "/admin/groups", 0)):
        refused = ask(method, f"http://{address}{path}", token, content=bytes(size))
        assert (refused.status_code, "only with TLS" in refused.json()["reason"]) == (403, True)
        assert ask(method, f"https://{address}{path}", token, context, content=bytes(size)).is_success
    options = {"host": outside, "port": hosts[0].redis_port, "password": token, "retry": None}
    with redis.Redis(**options) as client, pytest.raises(redis.AuthenticationError, match="only with TLS"):
        client.ping()
    with redis.Redis(**options, ssl=True, ssl_ca_data=secret.ca, ssl_check_hostname=False) as client:
        assert client.strlen("a") == 900_000


def test_redis_wants_a_token_for_data_on_loopback_too(hosts, secret):
    options = {"host": "127.0.0.1", "port": hosts[0].redis_port, "retry": None}
    for password in (None, PASSWORD, secret.tokens["metrics"]):
        with redis.Redis(**options, password=password) as client, pytest.raises(redis.RedisError):
            client.get("a")
    value = os.urandom(900_000)
    for tls in ({}, {"ssl": True, "ssl_ca_data": secret.ca}):
        with redis.Redis(**options, password=secret.tokens["data"], **tls) as client:
            assert client.pipeline(False).set("r", value).get("r").get("r").execute() == [True, value, value]


def test_tokens_and_passwords_of_our_own_work_beside_the_secret(hosts, secret):
    for token in (OWN_TOKEN, secret.tokens["data"]):
        found = [ask("GET", hosts[1].url + path, token).status_code for path in ("/kv", "/metrics")]
        assert found == [200, 200]
    assert ask("GET", f"{hosts[1].url}/admin/groups", OWN_TOKEN).status_code == 401
    for password in (PASSWORD, secret.tokens["data"]):
        with redis.Redis(host="127.0.0.1", port=hosts[1].redis_port, password=password) as client:
            assert client.ping()


def test_our_clients_need_only_the_token(hosts, secret):
    addresses, keys, value = [hosts[0].http], [b"big %d" % each for each in range(24)], os.urandom(700_000)
    with sync.connect(addresses, token_file=secret.token_file("data")) as db, ThreadPoolExecutor(24) as pool:
        [*pool.map(lambda key: db.put(key, value + key), keys)]  # more than the sockets take at once
        assert [*pool.map(db.get, keys)] == [value + key for key in keys]
        assert len(db.get_many(keys[:8])) == 8

    async def read():
        async with Client(addresses, http_token=secret.tokens["data"]) as store:
            return await store.get(keys[0])

    assert trio.run(read) == value + keys[0]
    options = "--host", hosts[0].http, "--token-file"
    assert multiraft("put", "greeting", "hello", *options, secret.token_file("data")).status == 0
    assert hosts[1].listen in multiraft("status", *options, secret.token_file("admin")).out
    assert "role admin" in multiraft("status", *options, secret.token_file("data")).error
    short = "--seconds", 0.5, "--warmup", 0, "--rate", 50, "--records", 10
    done = multiraft("bench", "--connect", *options[1:], secret.token_file("data"), *short)
    assert (done.status, "HTTP 401" in done.out + done.error) == (0, False), done


def test_a_token_of_another_cluster_is_sent_nowhere(hosts, tmp_path):
    foreign, addresses = Secret(tmp_path), [hosts[0].http]
    with (
        pytest.raises(AccessDenied, match="another cluster's secret"),
        sync.connect(addresses, token=foreign.tokens["data"]) as db,
    ):
        db.get(b"a")

    async def read():
        async with Client(addresses, http_token=foreign.tokens["data"], patience_s=2) as store:
            await store.get(b"a")

    with pytest.raises(NoLeader, match="another cluster's secret"):
        trio.run(read)
    said = multiraft("status", "--host", addresses[0], "--token-file", foreign.token_file("admin")).error
    assert "another cluster's secret" in said


def test_requests_that_come_with_the_handshake_and_change_hands_keep_their_order(hosts, secret):
    """The first two take the short path, and the others go on to the HTTP server."""
    head = f"HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {secret.tokens['data']}\r\n"
    requests = (
        f"PUT /kv/order {head}Content-Length: 3\r\n\r\none"
        f"GET /kv/order {head}\r\n"
        f"PUT /kv/order {head}Content-Length: 100000\r\n\r\n{'two' + ' ' * 99_997}"
        f"GET /kv/order {head}Connection: close\r\n\r\n"
    )
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls, answers = secret.context().wrap_bio(down, up, server_hostname="multiraft"), b""
    with socket.create_connection(("127.0.0.1", hosts[0].http.rpartition(":")[2]), 60) as sock:
        while True:
            try:
                tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                sock.sendall(up.read())
                down.write(sock.recv(1 << 16))
        tls.write(requests.encode())
        sock.sendall(up.read())
        while data := sock.recv(1 << 16):
            down.write(data)
    while down.pending and (part := tls.read(1 << 14)):
        answers += part
    assert [each[:3] for each in answers.split(b"HTTP/1.1 ")[1:]] == [b"204", b"200", b"204", b"200"]
    assert answers.index(b"\r\n\r\none") < answers.index(b"\r\n\r\ntwo")


@pytest.mark.parametrize(
    ("flags", "ours_say", "it_says"),
    [
        ((), "set insecure here", "set insecure there"),
        (("--insecure",), "set insecure here", "set insecure there"),
        (("--insecure", "--secret-file", "other"), "another cluster's secret", "another cluster's secret"),
    ],
)
def test_no_host_joins_without_the_secret(hosts, secret, tmp_path, flags, ours_say, it_says):
    other = Secret(tmp_path).path
    with serve_hosts(tmp_path, 1) as (stranger,):
        stranger.start("--join", hosts[0].listen, *(other if each == "other" else each for each in flags))
        until(lambda: it_says in stranger.log and ours_say in hosts[0].log)
        assert not is_ready(stranger)
        assert stranger.listen not in ask("GET", f"{hosts[0].url}/admin/status", secret.tokens["admin"]).text


def test_nested_json_is_a_bad_request(hosts, secret):
    headers = bearer(secret.tokens["admin"]) | {"Content-Type": "application/json"}
    for depth in (500, 5000, 200_000):
        body = '{"copies":' + "[" * depth + "]" * depth + "}"
        url = f"{hosts[0].url}/admin/cluster/settings"
        assert 400 <= httpx.post(url, content=body, headers=headers, trust_env=False).status_code < 500
