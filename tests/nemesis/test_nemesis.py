"""A short nemesis run, and planted anomalies that its checks must find."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from multiraft.testing.simulator.world import Violation
from tests.nemesis.clients import ACCOUNTS, TOTAL, check_bank, check_counter, check_tokens
from tests.nemesis.faults import FAULTS
from tests.nemesis.tenants import Tenant
from tests.sim.linearizability import Outcome
from tests.sim.serializability import ListTransaction, check_lists


def nemesis(folder, *arguments):
    """With little load and a long wait for leaders, a busy machine causes no backlog or unknown outcome."""
    options = ["--seconds=1", "--fault-seconds=5", "--leader-wait=100", "--rate=10", "--backlog=24"]
    return subprocess.run(
        [sys.executable, "-m", "tests.nemesis", *options, *arguments],
        cwd=Path(__file__).parents[2],
        env=os.environ | {"TMPDIR": str(folder)},
        stdout=subprocess.PIPE,
        text=True,
        check=False,
    )


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.waits
def test_real_hosts_stay_consistent_under_faults(tmp_path):
    faults = ("kill", "pause", "isolate", "stall", "killall", "clock", "restarts", "restored")
    run = nemesis(tmp_path, "--every-call", "--faults", *(each for each in faults if each in FAULTS))
    assert run.returncode == 0, run.stdout


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.waits
def test_real_hosts_of_tenants_stay_consistent_under_faults(tmp_path):
    run = nemesis(
        tmp_path, "--tenants", "--cleartext", "--every-call", "--faults", "isolate", "restarts", "drain"
    )
    assert run.returncode == 0, run.stdout


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.release
def test_stale_reads_on_real_hosts_are_caught(tmp_path):
    """The isolated host may happen to have no replica of a list, so try seeds until one fails."""
    runs = (nemesis(tmp_path, f"--seed={seed}", "--stale-reads", "--faults=isolate") for seed in range(1, 20))
    assert "not serializable" in next(run.stdout for run in runs if run.returncode)


def tx(value, writes="", at=0, outcome=Outcome.DONE, **reads):
    """Keys and values are letters. Transactions with the same `at` are concurrent."""
    return ListTransaction(value, [*writes], at, at + 0.5, outcome, lists(reads))


def lists(texts):
    return {key: [*text] for key, text in texts.items()}


CYCLE = "not serializable"
ANOMALIES = {
    "write cycle": (CYCLE, [tx("a", "xy"), tx("b", "xy")], {"x": "ab", "y": "ba"}),
    "circular reads": (CYCLE, [tx("a", "x", y="b"), tx("b", "y", x="a")], {"x": "a", "y": "b"}),
    "read skew": (CYCLE, [tx("a", "xy"), tx("b", x="a", y="")], {"x": "a", "y": "a"}),
    "write skew": (CYCLE, [tx("a", "x", y=""), tx("b", "y", x="")], {"x": "a", "y": "b"}),
    "lost update": (CYCLE, [tx("a", "x", x=""), tx("b", "x", x="")], {"x": "ab"}),
    "long fork": (
        CYCLE,
        [tx("a", "x"), tx("b", "y"), tx("c", x="a", y=""), tx("d", x="", y="b")],
        {"x": "a", "y": "b"},
    ),
    "stale read": (CYCLE, [tx("a", "x"), tx("b", at=1), tx("c", at=2, x="")], {"x": "a"}),
    "causal reverse": (
        CYCLE,
        [tx("a", "x"), tx("b", "y", at=0.6), tx("c", at=0.3, x="", y="b")],
        {"x": "a", "y": "b"},
    ),
    "dirty read": ("lost write", [tx("a", "x", outcome=Outcome.FAILED), tx("b", x="a")], {}),
    "lost write": ("lost write", [tx("a", "x")], {}),
    "partial commit": ("lost write", [tx("a", "xy", outcome=Outcome.UNKNOWN)], {"x": "a"}),
    "duplicate": ("applied twice", [tx("a", "x")], {"x": "aa"}),
    "false error": ("applied despite", [tx("a", "x", outcome=Outcome.FAILED)], {"x": "a"}),
}


@pytest.mark.parametrize("name", ANOMALIES)
def test_the_list_check_finds(name):
    message, history, final = ANOMALIES[name]
    with pytest.raises(Violation, match=message):
        check_lists(history, lists(final))


@pytest.mark.parametrize(("value", "results"), [(3, [1, 2]), (1, [1, 2]), (2, [1, 1]), (3, [1, None])])
def test_a_wrong_counter_is_found(value, results):
    with pytest.raises(Violation, match="miscounted"):
        check_counter(b"key", value, results)


@pytest.mark.parametrize("later", [7, 6])
def test_a_fencing_token_that_does_not_rise_is_found(later):
    check_tokens([(b"a", 2, 8), (b"a", 0, 7), (b"b", 0, 1)])
    with pytest.raises(Violation, match="fencing token"):
        check_tokens([(b"a", 2, later), (b"a", 0, 7)])


def test_an_answer_from_a_dropped_range_is_found():
    Tenant(b"t", 1, [tx("a", "x", at=1, x="")], gone=1.2).check()
    with pytest.raises(Violation, match="dropped range"):
        Tenant(b"t", 1, [tx("a", "x", at=1, x="")], gone=0.8).check()


@pytest.mark.parametrize("balances", [(), (TOTAL, 1), (TOTAL + 1, -1)])
def test_a_wrong_balance_is_found(balances):
    with pytest.raises(Violation, match="unbalanced"):
        check_bank(dict(zip(ACCOUNTS, balances, strict=False)), "the bank")
