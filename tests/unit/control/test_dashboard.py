"""The dashboard's files as the control API serves them. tests/e2e/cli/test_dashboard.py uses them in a browser."""

import re

from meshq.control.dashboard import FOLDER
from tests.support.rigs.control_mesh import ControlMesh, told


def test_its_files_may_load_nothing_from_elsewhere() -> None:
    async def story(mesh: ControlMesh) -> None:
        start = await mesh.ask("GET", "/")
        assert (start.status, start.field("Content-Type")) == (200, "text/html; charset=utf-8")
        named = re.findall(r'(?:href|src)="(dashboard/[^"]+)"', start.answer.body.decode())
        modules = {f"dashboard/{file.name}" for file in FOLDER.glob("*.js")}
        for path in {*named, *modules}:
            answer = await mesh.ask("GET", f"/{path}")
            assert answer.status == 200, path
            assert "default-src 'none'" in answer.field("Content-Security-Policy")
            assert not re.search(rb"https?://(?!www\.w3\.org/2000/svg)", answer.answer.body), path
        known = await mesh.ask("GET", "/", If_None_Match=start.field("ETag"))
        assert (known.status, known.answer.body) == (304, b"")

    told(story)


def test_nothing_else_is_served() -> None:
    async def story(mesh: ControlMesh) -> None:
        for path in ("/dashboard/", "/dashboard/__init__.py", "/dashboard/../api.py", "/dashboard/%2e%2e/api.py"):
            assert (await mesh.ask("GET", path)).status == 404
        assert (await mesh.ask("POST", "/")).status == 405

    told(story)


def test_every_change_leaves_a_line_in_the_log(caplog) -> None:  # type: ignore[no-untyped-def]
    async def story(mesh: ControlMesh) -> None:
        mesh.register("shop", "shop-1")
        await mesh.change("POST", "/v1/instances/shop-1/pause", {"reason": "new\ndisk"})
        await mesh.change("POST", "/v1/instances/shop-1/pause", {"reason": "new disk"})
        await mesh.ask("GET", "/v1/instances")

    with caplog.at_level("INFO", "meshq.control"):
        told(story)
    assert [record.getMessage() for record in caplog.records if "operator" in record.getMessage()] == [
        'operator: POST /v1/instances/shop-1/pause {"reason": "new\\ndisk"}: 400',
        'operator: POST /v1/instances/shop-1/pause {"reason": "new disk"}: 200',
    ]
