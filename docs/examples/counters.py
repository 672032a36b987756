# Durable, sharded counters. POST /NAME/AMOUNT adds to one and returns its total.
# Its arguments are a data directory, its port, the Raft address, the admin address and the hosts to join:
#
#   python counters.py data/a 9001 127.0.0.1:7001 127.0.0.1:8001 &
#   python counters.py data/b 9002 127.0.0.1:7002 127.0.0.1:8002 127.0.0.1:7001 &
#   python counters.py data/c 9003 127.0.0.1:7003 127.0.0.1:8003 127.0.0.1:7001 &
#   curl -X POST '127.0.0.1:9002/visits/5?id=first'  # a repeat with that id adds nothing
import sys

import trio
from quart import request
from quart_trio import QuartTrio

from multiraft import HostConfig
from multiraft.cluster import ClusterConfig
from multiraft.ranges import Item, function, open_database


@function("add")
def add(item: Item, amount: int) -> int:
    item.value = b"%d" % (int(item.value or b"0") + amount)
    return int(item.value)


async def main(data_dir: str, port: str, listen: str, admin: str, *join: str) -> None:
    async def count(name: str, n: int) -> str:
        return str(await db.call(add, name.encode(), n, idempotency_key=request.args.get("id")))

    app = QuartTrio(__name__)
    app.add_url_rule("/<name>/<int:n>", view_func=count, methods=["POST"])
    config = ClusterConfig(host=HostConfig(data_dir=data_dir, listen=listen, http=admin), join=join)
    async with open_database(config, functions=[add]) as db:
        await app.run_task(port=int(port))


trio.run(main, *sys.argv[1:])
