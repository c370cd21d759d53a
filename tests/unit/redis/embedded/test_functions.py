"""Errors inside the embedded Redis's Lua functions."""

from unittest.mock import Mock

import msgpack
import pytest

from meshq.redis.embedded.server import EmbeddedRedis
from meshq.redis.function_calls import FunctionCall, build_fcall
from meshq.runtime.clock import ManualClock


@pytest.mark.parametrize("conversion", ["packb", "unpackb"])
def test_ctrl_c_during_a_function_is_not_reported_as_invalid_data(monkeypatch, conversion):
    redis = EmbeddedRedis(ManualClock())
    command = build_fcall(FunctionCall("store/get", ["key"], [msgpack.packb([])]))
    monkeypatch.setattr(msgpack, conversion, Mock(side_effect=KeyboardInterrupt))

    with pytest.raises(KeyboardInterrupt):
        redis.execute_nowait(*command.args)
