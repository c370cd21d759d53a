"""The dashboard's files as the control API serves them. tests/e2e/cli/test_dashboard.py uses them in a browser."""

import hashlib
import re

from meshq.control.dashboard import STATIC_DIR
from tests.support.control import (
    register,
)
from tests.support.harness import Harness


async def test_dashboard_files_have_csp_and_etag_and_no_external_urls(harness: Harness) -> None:
    start = await harness.control("GET /")
    assert (start.status, start.headers.get("Content-Type", "")) == (200, "text/html; charset=utf-8")
    named = re.findall(r'(?:href|src)="(dashboard/[^"]+)"', start.body.decode())
    modules = {f"dashboard/{file.name}" for file in STATIC_DIR.glob("*.js")}
    for path in {*named, *modules}:
        response = await harness.control(f"GET /{path}")
        assert response.status == 200, path
        assert "default-src 'none'" in response.headers.get("Content-Security-Policy", "")
        code = re.sub(rb"^/\*!.*?\*/", b"", response.body)  # a library's banner names its home page
        assert not re.search(rb"https?://(?!www\.w3\.org/2000/svg)", code), path
    revalidated = await harness.control("GET /", headers={"If-None-Match": start.headers.get("ETag", "")})
    assert (revalidated.status, revalidated.body) == (304, b"")


def test_vendored_files_match_their_recorded_checksums() -> None:
    folder = STATIC_DIR / "vendor"
    recorded = re.findall(r"^([0-9a-f]{64})  (\S+)$", (folder / "README.md").read_text(), re.MULTILINE)
    files = (file for file in folder.iterdir() if file.name != "README.md")
    assert {(hashlib.sha256(file.read_bytes()).hexdigest(), file.name) for file in files} == set(recorded)


async def test_paths_other_than_dashboard_assets_are_not_served(harness: Harness) -> None:
    for path in ("/dashboard/", "/dashboard/__init__.py", "/dashboard/../api.py", "/dashboard/%2e%2e/api.py"):
        assert (await harness.control(f"GET {path}")).status == 404
    assert (await harness.control("POST /", csrf=False)).status == 405


async def test_accepted_and_rejected_changes_are_written_to_the_audit_log_but_reads_are_not(harness: Harness) -> None:
    await register(harness, "shop", "shop-1")
    await harness.control("POST /v1/instances/shop-1/pause", json={"reason": "new\ndisk"})
    await harness.control("POST /v1/instances/shop-1/pause", json={"reason": "new disk"})
    await harness.control("GET /v1/instances")

    assert [record.getMessage() for record in harness.logs if "operator" in record.getMessage()] == [
        'operator: POST /v1/instances/shop-1/pause {"reason": "new\\ndisk"}: 400',
        'operator: POST /v1/instances/shop-1/pause {"reason": "new disk"}: 200',
    ]
