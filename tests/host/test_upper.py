"""The attributes of `Host` that upper layers provide are still ordinary attributes for programs."""

from unittest.mock import patch

from multiraft import HostConfig, StateMachine, open_host


async def test_they_can_be_assigned_and_patched(tmp_path):
    config = HostConfig(data_dir=tmp_path, listen="127.0.0.1:0")
    async with open_host(config, lambda _: StateMachine()) as host:
        host.why_closed = lambda: "starting"
        with patch.object(host, "why_closed", lambda: "patched"), patch.object(host, "dismissed", None):
            assert await host.not_ready() == ("patched",)
        assert await host.not_ready() == ("starting",)
