"""Half of a data folder: volumes that are not mounted, copies by half, backups, and files of other people."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Final

from tests.field.lab import Host, Lab, Wrong, until
from tests.field.manual import SMALL_LOG, collect
from tests.field.registry import mishap

SMALL: Final = {"segment_bytes": 65536, "max_log_bytes": 1 << 18}


def _filled(lab: Lab, lives: int = 1) -> Host:
    """A host with a key, and a collected log that has several segments; it does not run."""
    (host,) = lab.hosts(1)
    for life in range(lives):
        host.start("--groups", 1, settings=SMALL)
        collect([host])
        for number in range(4):
            host.put(f"filler{number}", b"x" * 40_000)
        host.put("key", b"%d" % life)
        host.stop()
    return host


def _answer(host: Host) -> tuple[int, bytes]:
    """For the key, as soon as it is there or not; (-1, why) from a host that does not start."""

    last = [(0, b"")]

    def once() -> bool:
        last[0] = host.ask("GET", "/kv/key", timeout=5) if host.runs else (-1, host.child.said(3).encode())
        return last[0][0] in (-1, 200, 404)

    until(once, 60, lambda: f"{host.name} neither answers nor ends: {host.child.said()}")
    return last[0]


def _refused(host: Host, *says: str) -> str:
    """The host does not start, and says why without a traceback."""
    host.start("--groups", 1, settings=SMALL)
    status, said = _answer(host)
    text = said.decode(errors="replace")
    if status != -1 or "Traceback" in host.child.said(30) or not all(each in text for each in says):
        raise Wrong(f"it should have refused, naming {says}: {status} {text}")
    return text


@mishap()
def emptied_while_it_runs(lab: Lab) -> str:
    """Somebody deletes all that is in a host's folder. Right: it stops by name, and the others go on."""
    hosts = lab.hosts(3)
    for host in hosts:
        host.start("--groups", 2, peers=hosts)
    hosts[0].put("key", b"value")
    hosts[1].put("key", b"later")
    hosts[2].wait_ready()  # until it has the groups, too, it waits for all in its list
    hosts[0].lead(groups=2)  # it has created all its files
    with hosts[0].paused():  # halfway through, it could only name a single missing file
        for each in hosts[0].data_dir.iterdir():
            shutil.rmtree(each) if each.is_dir() else each.unlink()
    if hosts[0].child.wait() != 1 or "was deleted" not in hosts[0].child.said():
        raise Wrong(f"it does not say what happened: {hosts[0].child.said(3)}")
    hosts[1].put("key", b"last")
    until(lambda: hosts[2].get("key") == b"last", 60, "the others do not go on")
    return hosts[0].child.said()


@mishap()
def volume_that_is_not_mounted(lab: Lab) -> str:
    """The folder is empty, as its volume is not mounted. Right: the host says that it is new, and which."""
    host = _filled(lab)
    host.data_dir.rename(lab.folder / "unmounted")
    host.data_dir.mkdir()
    host.start("--groups", 1)
    _answer(host)

    def warned() -> list[bool]:
        return [str(host.data_dir) in line for line in host.log.splitlines() if "is new" in line]

    until(
        lambda: warned() == [True, True],
        60,
        lambda: f"an empty folder looks like any other: {host.child.said(5)}",
    )
    return "both first starts in an empty folder named it"


@mishap()
def another_working_directory(lab: Lab) -> str:
    """A service manager starts the host from elsewhere. Right: it finds the data beside its configuration."""
    (host,) = lab.hosts(1)
    for name in ("conf", "elsewhere"):
        (lab.folder / name).mkdir()
    text = f'data_dir = "data"\nlisten = "{host.listen}"\nhttp = "{host.http}"\n[kv]\ngroups = 1\n'
    (lab.folder / "conf/host.toml").write_text(text)
    found = []
    for place in ("conf", "elsewhere", "."):
        child = lab.command("serve", "--config", lab.folder / "conf/host.toml", cwd=lab.folder / place)
        if place == "conf":
            host.put("key", b"1")
        else:
            until(lambda: host.ask("GET", "/kv/key")[0] in (200, 404), 60, child.said)
        found.append(host.get("key"))
        child.signal(15)
        child.wait()
    if found != [b"1"] * 3:
        raise Wrong(f"the key is there only from some directories: {found}")
    return "the data were found from everywhere"


@mishap()
def files_of_other_people(lab: Lab) -> str:
    """`lost+found`, notes and backups lie in every folder. Right: all works, and they are still there."""
    host = _filled(lab)
    stray = [
        host.data_dir / folder / name
        for folder in (".", "wal", "snapshots", "snapshots/1", "snapshots/2024")
        for name in ("lost+found/x", ".DS_Store", "notes.txt~", "2024.snap")
    ]
    for path in stray:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"do not touch")
    host.start("--groups", 1)
    if _answer(host) != (200, b"0"):
        raise Wrong(f"the key is not there: {host.child.said(3)}")
    done, said = host.call("groups/1/snapshot")
    if not done or not all(path.exists() for path in stray):
        raise Wrong(f"a snapshot beside stray files: {said}; gone: {[p for p in stray if not p.exists()]}")
    return f"{len(stray)} files were left alone"


@mishap()
def log_lost_and_state_kept(lab: Lab) -> str:
    """Only one of two folders was on a lasting volume. Right: old values are not served as the newest."""
    host = _filled(lab)
    shutil.rmtree(host.data_dir / "wal")
    return _refused(host, "wal is missing", "host.json away")[:200]


@mishap()
def state_lost_and_log_kept(lab: Lab) -> str:
    """The other way round. Right: the state is made again from the log, or its groups say that they can't."""
    host = _filled(lab)
    for path in host.data_dir.iterdir():
        if path.name not in {"wal", "snapshots", "host.json", "departed.json", "lock"}:
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    host.start("--groups", 1)
    until(lambda: host.ask("GET", "/health")[0] == 200, 60, host.child.said)
    status, value = host.ask("GET", "/kv/key")
    if status == 404 or (status == 200 and value != b"0"):
        raise Wrong(f"a host without its state serves {status} {value!r}")
    return f"the key: {status} {value[:100]!r}"


def _with(lab: Lab, lose: Callable[[Path], None]) -> str:
    host = _filled(lab, lives=3)
    whole = lab.folder / "whole"
    shutil.copytree(host.data_dir, whole)
    lose(host.data_dir)
    text = _refused(host, "has lost its end")
    shutil.rmtree(host.data_dir)
    shutil.copytree(whole, host.data_dir)
    host.start("--groups", 1, settings=SMALL)
    if _answer(host) != (200, b"2"):
        raise Wrong(f"with all of its files it should run: {host.child.said(3)}")
    return text[:200]


@mishap()
def folder_copied_by_half(lab: Lab) -> str:
    """The newest file of the log is missing. Right: refused until it is there, for the rest looks whole."""
    return _with(lab, lambda folder: max((folder / "wal").glob("*.wal")).unlink())


@mishap()
def log_put_back_from_a_backup(lab: Lab) -> str:
    """The log is older than what lies beside it. Right: refused."""
    (host,) = lab.hosts(1)
    host.start("--groups", 1, settings=SMALL)
    host.put("key", b"old")
    host.stop()
    shutil.copytree(host.data_dir / "wal", lab.folder / "backup")
    host.start("--groups", 1, settings=SMALL)
    host.put("key", b"new")
    host.stop()
    shutil.rmtree(host.data_dir / "wal")
    shutil.copytree(lab.folder / "backup", host.data_dir / "wal")
    return _refused(host, "has lost its end", "older copy")[:200]


@mishap()
def identity_lost(lab: Lab) -> str:
    """`host.json` of one of three hosts was not copied. Right: refused, and let in once it is there."""
    hosts = lab.hosts(3)
    for host in hosts:
        host.settings += SMALL_LOG
        host.start("--groups", 1, peers=hosts)
    collect(hosts)
    hosts[0].put("key", b"1")
    hosts[1].put("key", b"2")
    hosts[2].put("key", b"3")
    hosts[2].stop()
    identity = hosts[2].data_dir / "host.json"
    identity.rename(lab.folder / "aside")
    hosts[2].start("--groups", 1, peers=hosts)
    until(lambda: not hosts[2].runs, 60, "a host without its identity runs")
    if "host.json is missing" not in hosts[2].child.said(3):
        raise Wrong(f"it does not say what is missing: {hosts[2].child.said(3)}")
    (lab.folder / "aside").rename(identity)
    hosts[2].start("--groups", 1, peers=hosts)
    until(
        lambda: hosts[2].get("key") == b"3", 60, lambda: f"it is not let in again: {hosts[2].child.said(3)}"
    )
    return "it was refused without the file, and let in with it"


def _stops_as_copy(host: Host) -> None:
    """Until it has ended, and said why; and ends at once when it is started again."""
    until(lambda: not host.runs, 60, lambda: f"a copy goes on: {host.child.said(3)}")
    for _ in range(2):
        if "is a copy or an old backup" not in host.child.said() or "Traceback" in host.child.said(30):
            raise Wrong(f"it does not say what is wrong: {host.child.said(3)}")
        host.start("--groups", 1, peers=[host])
        host.child.wait()


@mishap(release=True)
def copied_to_make_another_host(lab: Lab) -> str:
    """A host's folder is copied with `cp -a` to make a fourth host. Right: the original goes on alone."""
    hosts = lab.hosts(3)
    (copy,) = lab.hosts(1, "copy")
    for host in hosts:
        host.start("--groups", 1, peers=hosts)
    hosts[0].put("key", b"1")
    hosts[0].stop()
    shutil.copytree(hosts[0].data_dir, copy.data_dir)
    hosts[0].start("--groups", 1, peers=hosts)
    hosts[0].put("key", b"2")
    hosts[0].lead(groups=1)  # a host that met the copy first would refuse the original
    copy.start("--groups", 1, peers=[*hosts, copy])
    _stops_as_copy(copy)
    for host in hosts:
        host.put("key", b"3")
    return "the copy stopped, by name and for good"


@mishap()
def copied_while_it_ran(lab: Lab) -> str:
    """The same with a host that is not stopped before. Right: the copy is never heard, and gives up."""
    hosts = lab.hosts(3)
    (copy,) = lab.hosts(1, "copy")
    for host in hosts:
        host.start("--groups", 1, peers=hosts)
    hosts[0].put("key", b"1")
    hosts[0].lead(groups=1)  # a host that met the copy first would refuse the original
    with hosts[0].paused():  # like a volume snapshot: files of different moments are refused as damaged
        shutil.copytree(hosts[0].data_dir, copy.data_dir)
    copy.start("--groups", 1, peers=[*hosts, copy])
    _stops_as_copy(copy)
    for host in hosts:
        host.put("key", b"3")
    return "the copy stopped, by name and for good"


@mishap()
def host_put_back_from_a_backup(lab: Lab) -> str:
    """One host gets an old copy of its own folder, and all restart. Right: what was acknowledged stays."""
    hosts = lab.hosts(3)
    for host in hosts:
        host.start("--groups", 1, peers=hosts)
    hosts[1].put("key", b"1")
    hosts[1].stop()
    shutil.copytree(hosts[1].data_dir, lab.folder / "backup")
    hosts[1].start("--groups", 1, peers=hosts)
    hosts[1].put("key", b"2")
    hosts[1].lead(groups=1)  # the third host can tell the backup only if it has met this start
    until(lambda: hosts[2].get("key", "stale") == b"2", 60, "the third host does not follow")
    hosts[2].stop()
    hosts[1].put("key", b"3")  # on the disks of the first two
    for host in hosts[:2]:
        host.stop()
    shutil.rmtree(hosts[1].data_dir)
    (lab.folder / "backup").rename(hosts[1].data_dir)
    for host in hosts[1:]:
        host.start("--groups", 1, peers=hosts)
    _stops_as_copy(hosts[1])
    hosts[0].start("--groups", 1, peers=hosts)
    until(
        lambda: hosts[2].get("key") == b"3", 60, lambda: f"a write is gone: {hosts[2].ask('GET', '/kv/key')}"
    )
    return "the old folder was not used, and nothing is lost"
