"""The import helpers change the whole process, so each test runs in a process of its own."""

import subprocess
import sys

import pytest

IMPORT_CLIENTS = """
import sys
from meshq.runtime.startup import discard_annotations, skip_unused_client_modules

with skip_unused_client_modules():
    import meshq.broker.rabbitmq.broker, meshq.redis.remote
"""


def run(code: str) -> None:
    result = subprocess.run([sys.executable, "-c", IMPORT_CLIENTS + code], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


def test_opentelemetry_is_hidden_only_from_the_clients() -> None:
    run("assert 'opentelemetry' not in sys.modules; import opentelemetry.sdk.trace")


@pytest.mark.skipif(sys.version_info < (3, 15), reason="needs lazy imports")
def test_unused_clients_are_not_loaded_and_later_imports_are_eager() -> None:
    run("""
assert not {'redis.cluster', 'redis.asyncio.cluster', 'pika.adapters.blocking_connection'} & sys.modules.keys()
assert {'redis.asyncio.client', 'pika.adapters.asyncio_connection'} <= sys.modules.keys()
import colorsys
assert 'colorsys' in sys.modules
""")


def test_only_the_annotations_of_meshq_and_its_clients_functions_are_discarded() -> None:
    run("""
from meshq.redis.connection import RedisCommand, create_pool

def other(count: int) -> None: ...

discard_annotations()
assert create_pool.__annotations__ == {}
assert other.__annotations__ == {'count': int, 'return': None}
assert RedisCommand.__annotations__['key'] is str
""")
