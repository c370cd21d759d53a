"""docs/from-rabbitmq.md as a reader follows it: its programs and its settings, on servers of the test."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.documents import code_blocks, files_of
from tests.support.processes.pods import PATIENCE, ROOT, environment, mesh
from tests.support.servers.processes import ServerProcess, free_port, listening, wait_for

PAGE = ROOT / "docs" / "from-rabbitmq.md"


@pytest.mark.rabbitmq
@pytest.mark.redis
def test_a_consumer_without_its_amqp_code_gets_what_an_old_publisher_sends(
    broker_url: str, redis_url: str, tmp_path: Path
) -> None:
    blocks = list(code_blocks(PAGE))
    for name, text in files_of(blocks):
        (tmp_path / name).write_text(text)
    printed = next(block.text for block in blocks if block.language == "text")
    (asked,) = (block.text for block in blocks if block.language == "console")

    def run(program: str) -> str:
        one_node = re.sub(",[^/]*", "", broker_url)  # pika takes no more in a URL
        return subprocess.run(
            [sys.executable, str(tmp_path / program)],
            env=environment({"AMQP_URL": one_node}),
            stdout=subprocess.PIPE,
            text=True,
            timeout=PATIENCE,
            check=True,
        ).stdout

    port = free_port()
    app = ServerProcess(
        [sys.executable, str(tmp_path / "invoices.py")], tmp_path / "app.log", environment({"PORT": str(port)})
    )
    app.start()
    try:
        wait_for(lambda: listening(port), PATIENCE, "the app")
        run("publisher.py")  # it declares the queue, as it always did
        with mesh(broker_url, redis_url, tmp_path / "mesh") as found:
            found.sidecar("invoices", config=str(tmp_path / "sidecar.yaml"), app_port=str(port)).wait_ready()
            run("publisher.py")
            wait_for(lambda: app.log.read_text().count(printed) == 2, PATIENCE, "both messages at the app")
            assert f"$ python client.py\n{run('client.py')}" == asked
    finally:
        app.kill()
