"""Which `Meshq-*` headers a call, a job and an event may have."""

import re

import pytest

from meshq.core.protocol.request_headers import REQUEST_HEADERS, HeaderUse
from tests.support import ROOT
from tests.support.harness import Harness

JOB = {"Meshq-Async": "1"}


@pytest.mark.parametrize(
    ("path", "headers", "detail"),
    [
        ("call/worker/", JOB | {"Meshq-Dealy": "2h"}, "Meshq-Dealy is not a header that meshq defines: did you mean Meshq-Delay?"),
        ("call/worker/", JOB | {"Meshq-Queue": "a"}, "Meshq-Queue is not a header that meshq defines: omit it"),
        ("publish/paid", {"Meshq-Dealy": "2h"}, "did you mean Meshq-Delay?"),
        ("publish/paid", {"Meshq-Unique-Key": "a"}, "Meshq-Unique-Key applies only to jobs: omit the header"),
        ("call/worker/", {"Meshq-Delay": "2h"}, "Meshq-Delay applies only to jobs and events: add Meshq-Async: 1"),
    ],
)  # fmt: skip
async def test_unknown_or_misplaced_header_is_rejected(
    harness: Harness, path: str, headers: dict[str, str], detail: str
) -> None:
    await harness.start("worker")
    front = await harness.start_client("front")

    response = await front.request(f"POST /v1/{path}", headers=headers)

    assert response.error == "bad-header"
    assert detail in response.json()["detail"]


async def test_table_agrees_with_the_api_document_and_with_the_headers_that_apps_receive(harness: Harness) -> None:
    front = await harness.start_client("front")
    paths = (await front.request("GET /v1/openapi.json")).json()["paths"]
    documented = {each["name"] for each in paths["/v1/call/{target}"]["post"].get("parameters", ())}
    documented |= {each["name"] for each in paths["/v1/call/{target}"].get("parameters", ())}
    options = {name for name, uses in REQUEST_HEADERS.items() if uses & (HeaderUse.CALL | HeaderUse.JOB)}
    assert {name for name in documented if name.startswith("Meshq-")} == options - {"Meshq-Api", "Meshq-Token"}

    senders = ("sidecar/meshq_sidecar/inbound/app_io/app_client.py", "meshq/core/jobs/results.py")
    sent = {name for path in senders for name in re.findall(r'b"(Meshq-[\w-]+)"', (ROOT / path).read_text())}
    assert sent
    assert [name for name in sent if HeaderUse.FORWARDED not in REQUEST_HEADERS[name]] == []
