"""The reconnect loop during a long broker outage."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from meshq.broker.rabbitmq import reconnect
from meshq.broker.rabbitmq.url import parse_amqp_url
from tests.support.servers.processes import free_port


@pytest.mark.slow
async def test_reconnect_loop_continues_after_1024_failures(monkeypatch: pytest.MonkeyPatch) -> None:
    """The backoff once overflowed a float, after about 85 minutes."""
    monkeypatch.setattr(reconnect, "MAX_BACKOFF_SECONDS", 0.0)
    attempts = 0

    def get_password() -> str:
        nonlocal attempts
        attempts += 1
        if attempts == 1100:
            asyncio.current_task().cancel()
        return "guest"

    url = parse_amqp_url(f"amqp://guest:guest@127.0.0.1:{free_port()}/")
    connection = reconnect.ReconnectingConnection(url, "test", get_password, None, AsyncMock(), lambda: None)

    with pytest.raises(asyncio.CancelledError):
        await connection.run()
