"""A variable means what its option means, and `config check` agrees with `serve`."""

import pytest

from multiraft import ConfigError, HostConfig
from multiraft.cli.main import run
from multiraft.kv.config import load_serve_config

OWN, OTHER = "127.0.0.1:7001", "[::1]:7002"


@pytest.fixture
def file(tmp_path):
    (path := tmp_path / "host.toml").write_text(
        f'data_dir = "data"\nlisten = "{OWN}"\nhttp = "127.0.0.1:8001"\n'
    )
    return path


@pytest.mark.parametrize(
    ("name", "text", "read", "expected"),
    [
        ("KV_PEERS", f"{OWN}, {OTHER},", lambda found: found.peers, (OWN, OTHER)),
        ("KV_PEERS", OTHER, lambda found: found.peers, (OWN, OTHER)),
        ("KV_PEERS", f'["{OWN}", " {OTHER}"]', lambda found: found.peers, (OWN, OTHER)),
        ("KV_JOIN", OTHER, lambda found: found.join, [OTHER]),
        ("KV_JOIN", "true", lambda found: found.join, True),
        ("KV_ZONE", "1", lambda found: found.site.zone, "1"),
        ("KV_ZONE", '"true"', lambda found: found.site.zone, "true"),
        ("KV_CAPACITY", ".5", lambda found: found.site.capacity, 0.5),
        ("KV_HOSTS", "auto", lambda found: found.hosts, "auto"),
        ("KV_FUNCTIONS", "shop,bank", lambda found: found.functions, ("shop", "bank")),
        ("CLUSTER_ID", "2027-01-09", lambda found: found.host.cluster_id, "2027-01-09"),
        ("CLUSTER_ID", "a#1", lambda found: found.host.cluster_id, "a#1"),
        ("DATA_DIR", "1.10", lambda found: found.host.data_dir, "1.10"),
        ("PRE_VOTE", "No", lambda found: found.host.pre_vote, False),
        ("ELECTION_TICKS", "020", lambda found: found.host.election_ticks, 20),
        ("MAX_LOG_BYTES", "2GiB", lambda found: found.host.max_log_bytes, 2 << 30),
    ],
)
def test_a_variable_is_read_by_the_type_of_its_field(file, name, text, read, expected):
    assert read(load_serve_config(file, {f"MULTIRAFT_{name}": text})) == expected


def test_a_tilde_is_the_home_directory_unless_data_may_be_under_that_name(file, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", "/home/ann")
    file.write_text(file.read_text().replace('"data"', '"~/data"'))
    assert load_serve_config(file).host.data_dir == "/home/ann/data"
    assert HostConfig(data_dir="~/data", listen=OWN).data_dir == "/home/ann/data"
    (tmp_path / "~/data").mkdir(parents=True)
    with pytest.raises(ConfigError, match="ambiguous"):
        load_serve_config(file)


def test_white_space_around_a_password_does_not_count(file, tmp_path):
    (tmp_path / "password").write_text("open sesame \n")
    for name, text in (("REDIS_PASSWORD_FILE", "password"), ("REDIS_PASSWORD", "open sesame ")):
        environ = {"MULTIRAFT_KV_REDIS": "127.0.0.1:6379", f"MULTIRAFT_KV_{name}": text}
        assert load_serve_config(file, environ).redis.password == "open sesame"


def test_a_password_that_begins_with_a_quote_is_not_cut(file):
    environ = {"MULTIRAFT_KV_REDIS": "127.0.0.1:6379", "MULTIRAFT_KV_REDIS_PASSWORD": '"open"#sesame'}
    assert load_serve_config(file, environ).redis.password == '"open"#sesame'


@pytest.mark.parametrize(
    ("old", "new", "status", "said"),
    [
        ('8001"', f'8001"\n[kv]\npeers = ["{OWN}", "0.0.0.0:1"]', 2, "kv.peers"),
        ("http =", "# http =", 2, "http"),
        ('8001"', '8001"\n[kv]\nmachines = "nowhere:Shop"', 0, "would not start"),
    ],
)
def test_config_check_finds_what_a_host_refuses(file, capsys, old, new, status, said):
    file.write_text(file.read_text().replace(old, new))
    assert run(["config", "check", str(file)]) == status
    assert said in "".join(capsys.readouterr())
