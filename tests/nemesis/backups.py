"""Takes full and incremental backups during the faults, and restores each into a new cluster."""

import shutil
from itertools import count

import trio

from tests.nemesis.clients import check_bank
from tests.nemesis.hosts import Host
from tests.sim.linearizability import Outcome

INTERVAL_S = 20


async def run_backups(cluster, clients, random, stop):
    base, pause_s = None, 2
    for number in count():
        folder, called = str(cluster.folder / f"backup-{number}"), trio.current_time()
        outcome, error = await random.choice(cluster.hosts).ask(
            "direct", "backup", (folder,), {"base": base, "pause_s": pause_s}
        )
        pause_s = 2 if outcome is Outcome.DONE else 10  # a busy machine needs longer
        if outcome is Outcome.DONE:
            returned = trio.current_time()
            items = await restore(cluster, folder)
            check_bank(items, folder)
            clients.snapshots.append((folder, called, returned, items))
            clients.outcomes["incremental backups" if base else "backups"] += 1
            base = folder if base is None or random.random() < 0.7 else None
        else:
            clients.errors[f"backup: {error[:70]}"] += 1
        with trio.move_on_after(random.uniform(0, INTERVAL_S)):
            await stop.wait()
            return


async def restore(cluster, folder):
    host = Host(cluster, "restored", restore=folder)
    host.start()
    await host.wait_ready()
    items = await host.require("dump")
    host.kill()
    shutil.rmtree(host.folder)
    return items
