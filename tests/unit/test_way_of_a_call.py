"""A reader can follow a call through few files. `make figures` lists them."""

import asyncio

from tests.pages.figures import EMBEDDED, files_of_calls


def test_a_waited_call_runs_through_at_most_30_files_and_a_durable_one_through_36() -> None:
    waited, durable = (
        {file for file in files if not file.startswith(EMBEDDED)} for files in asyncio.run(files_of_calls())
    )
    assert 0 < len(waited) <= 30
    assert 0 < len(durable) <= 36
