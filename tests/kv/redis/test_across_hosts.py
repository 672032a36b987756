"""Blocking commands and pub/sub, with clients on different hosts."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.kv.redis.servers import Client, packed, three_hosts, until

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def ports(tmp_path_factory):
    with three_hosts(tmp_path_factory.mktemp("hosts"), "--groups", "8") as hosts:
        yield [host.redis_port for host in hosts]


def blocked(port, *commands):
    """One blocked client for each command, in this order."""
    clients, observer = [], Client(port)
    for command in (None, *commands):
        if command:
            clients.append(Client(port))
            clients[-1].send(packed(command.split()))
        until(lambda: b"blocked_clients:%d\r" % len(clients) in observer("INFO", "clients"))
    return clients


def test_blocked_clients_are_served_in_order(ports):
    clients = blocked(ports[0], "BLPOP 0 q 0", "BLMOVE q 1 LEFT LEFT 0", "BLPOP q q 0", "BZPOPMIN q 0")
    other = Client(ports[1])
    other("RPUSH", "q", "a", "b", "c")
    assert [each.receive() for each in clients[:3]] == [[b"q", b"a"], b"b", [b"q", b"c"]]
    assert other.many([["LPOP", "1"], ["ZADD", "q", 2, "d"]]) == [b"b", 1]
    assert clients[3].receive() == [b"q", b"d", b"2"]


@pytest.mark.parametrize("unread", [b"", b"PING\r\n" * 2])
def test_a_client_that_disconnects_takes_no_later_element(ports, unread):
    gone, staying = blocked(ports[0], "BLPOP jobs 0", "BLPOP jobs 0")
    gone.send(unread)
    gone.close()
    Client(ports[1])("RPUSH", "jobs", "job")
    assert staying.receive() == [b"jobs", b"job"]


def test_a_client_can_be_unblocked(ports):
    (client,), other = blocked(ports[0], "BLPOP nothing 0"), Client(ports[0])
    (line,) = [each for each in other("CLIENT", "LIST").splitlines() if b"flags=b" in each]
    assert other("CLIENT", "UNBLOCK", line.split()[0][3:], "ERROR") == 1
    assert str(client.receive()).startswith("UNBLOCKED")


def test_each_element_is_taken_once_while_pops_time_out(ports):
    taken, producer = [], Client(ports[0])

    def consume(port):
        client = Client(port)
        while (reply := client("BRPOP", "0work", "work", "zend", 0.003)) is None or reply[0] != b"zend":
            taken.extend(reply[1:] if reply else ())

    with ThreadPoolExecutor(6) as pool:
        consumers = pool.map(consume, ports * 2)
        for number in range(100):
            producer("LPUSH", "work" if number % 2 else "0work", number)
        until(lambda: not producer("EXISTS", "0work", "work"))
        producer("LPUSH", "zend", *range(6))
        list(consumers)
    assert sorted(map(int, taken)) == [*range(100)]


def test_messages_reach_all_hosts_in_order(ports):
    publisher, exact, pattern = Client(ports[0]), Client(ports[1]), Client(ports[2], resp3=True)
    assert exact("SUBSCRIBE", "news") == [b"subscribe", b"news", 1]
    assert pattern("PSUBSCRIBE", "n*") == [b"psubscribe", b"n*", 1]
    assert "only (P|S)SUBSCRIBE" in str(exact("GET", "a"))
    assert publisher.many([["PUBSUB", "NUMSUB", "news"], ["PUBSUB", "NUMPAT"]]) == [[b"news", 1], 1]
    assert publisher.many([["PUBLISH", "news", number] for number in range(20)]) == [2] * 20
    for number in range(20):
        assert exact.receive() == [b"message", b"news", b"%d" % number]
        assert pattern.receive() == [b"pmessage", b"n*", b"news", b"%d" % number]


def test_a_transaction_publishes_only_after_its_commit(ports):
    publisher, subscriber = Client(ports[0]), Client(ports[1], resp3=True)
    subscriber("SUBSCRIBE", "done")
    aborted = [["WATCH", "w"], ["INCR", "w"], ["MULTI"], ["PUBLISH", "done", 0], ["EXEC"]]
    assert publisher.many(aborted)[-1] is None
    script = "redis.call('publish', 'done', 2) redis.call('incr', 'result')"
    for value, commands in {
        b"1": [["MULTI"], ["PUBLISH", "done", 1], ["INCR", "result"], ["EXEC"]],
        b"2": [["EVAL", script, 0]],
    }.items():
        publisher.send(b"".join(map(packed, commands)))
        assert subscriber.receive()[2] == value == subscriber("GET", "result")


def test_a_subscriber_that_does_not_read_is_disconnected(ports):
    publisher, subscriber = Client(ports[0]), Client(ports[0])
    subscriber("SUBSCRIBE", "flood")
    assert next(sent for sent in range(100) if not publisher("PUBLISH", "flood", bytes(1 << 20))) >= 32


def test_select_in_transactions_and_scripts(ports):
    client = Client(ports[0])
    commands = "SELECT 1,MULTI,SELECT 0,SET order kept,EXEC,GET order,MULTI,SELECT 1,DEL order,EXEC,SELECT 0"
    replies = client.many([each.split() for each in commands.split(",")])
    assert replies[4:6] == [[b"OK", b"OK"], b"kept"]
    assert str(replies[9]).startswith("EXECABORT")
    assert "SELECT was refused" in str(
        client("EVAL", "redis.pcall('select', 1) redis.call('del', 'order')", 0)
    )
    assert client("GET", "order") == b"kept"
