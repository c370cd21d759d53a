"""Runs the SDK examples with `meshq dev` on the embedded broker, and checks their responses."""

import ast
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.processes.dev_mesh import WAIT_TIMEOUT_SECONDS, environment, http_request
from tests.support.processes.example_mesh import EXAMPLES, RunningExample, running_example
from tests.support.servers.processes import wait_for

CLIENT = EXAMPLES / "stdlib" / "client.py"
LINE = {"customer": "ada", "item": "tea", "quantity": 3, "unit_cents": 450, "charge": "cash"}


def post(url: str, path: str, document: Any) -> Any:
    return http_request(url, "POST", path, json.dumps(document), Content_Type="application/json")


# --- in frameworks ----------------------------------------------------------------------------------------------------------


@pytest.mark.long  # test_asgi.py covers the same integration
def test_fastapi_example_serves_direct_and_mesh_requests(tmp_path: Path) -> None:
    with running_example("fastapi", tmp_path / "examples") as example:
        app_url, mesh = example.app_urls["boxoffice"], example.sidecar_urls["seats"]
        booked = post(app_url, "/bookings", {"show": "hamlet", "count": 2})
        assert (booked.status, booked.body) == (201, {"booking": 1, "left": 1})
        rejected = post(app_url, "/bookings", {"show": "hamlet", "count": 2})
        assert (rejected.status, rejected.body) == (409, {"detail": "hamlet has only 1 seats left"})
        assert post(app_url, "/bookings", {"show": "faust", "count": 1}).status == 404

        response = http_request(mesh, "GET", "/v1/call/boxoffice/bookings?show=hamlet")
        assert (response.status, response.body) == (200, {"booked": 2})
        assert response.headers["Meshq-Served-By"].startswith("boxoffice/1.0.0/")
        assert http_request(mesh, "GET", "/v1/call/boxoffice/news").body == []
        assert post(mesh, "/v1/call/boxoffice/bookings", {"show": "faust", "count": 1}).status == 404
        assert "/news" in http_request(mesh, "GET", "/v1/call/boxoffice/openapi.json").body["paths"]

        cancelled = http_request(app_url, "DELETE", "/bookings/1")
        assert (cancelled.status, cancelled.body) == (202, {"cancelled": 1})
        wait_for(lambda: http_request(app_url, "GET", "/news").body == ["hamlet: 3 seats available"], 60, "the event")
        assert http_request(mesh, "GET", "/v1/call/boxoffice/bookings?show=hamlet").body == {"booked": 0}
        assert post(app_url, "/bookings", {"show": "hamlet", "count": 3}).body == {"booking": 2, "left": 0}
        assert example.dev.stop() == 0, example.dev.output
    assert "Traceback" not in example.dev.output


@pytest.mark.long  # SyncMesh and `subscribe` have their own tests
def test_flask_example_calls_mesh_and_receives_calls_and_events(tmp_path: Path) -> None:
    with running_example("flask", tmp_path / "examples") as example:
        app_url, mesh = example.app_urls["guestbook"], example.sidecar_urls["words"]
        for text, status in (("how nice", 201), ("drat and fiddlesticks", 422), ("a lovely squid", 201)):
            response = http_request(app_url, "POST", "/", text)
            assert response.status == status, response.text
            assert status == 201 or "not in this book: drat, fiddlesticks" in response.text
        count = http_request(mesh, "GET", "/v1/call/guestbook/count")
        assert (count.status, count.body) == (200, {"entries": 2})
        assert count.headers["Meshq-Served-By"].startswith("guestbook/1.0.0/")

        assert http_request(mesh, "PUT", "/v1/call/words/rude/Squid", "").status == 204
        wait_for(lambda: http_request(app_url, "GET", "/").body == ["how nice"], 60, "the event")
        assert http_request(app_url, "POST", "/", "one more squid").status == 422
        assert example.dev.stop() == 0, example.dev.output
    assert "Traceback" not in example.dev.output


@pytest.mark.long  # unit/sdk covers jobs
def test_task_queue_example_supports_retries_delays_and_fetching_results(tmp_path: Path) -> None:
    with running_example("worker", tmp_path / "examples") as example:
        for result in (
            r"resize  \{'width': 400, 'height': 300\}",
            r"divide  failed: nobody can divide by 0",
            r"remind  it is time to drink tea",
            r"fetch   \{'url': 'https://example.com', 'attempts': 3\}",
        ):
            example.dev.wait_for(rf"^client +│ {result}$")
        dead = http_request(example.dev.control_url, "GET", "/v1/dead?topic=tasks.v1").body
        assert {(each["path"], each["reason"]) for each in dead} == {("/divide", "rejected")}
        assert example.dev.stop() == 0, example.dev.output
    assert "Traceback" not in example.dev.output


# --- the shop ---------------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningExample]:
    with running_example("shop-sdk", tmp_path_factory.mktemp("shop") / "examples") as example:
        yield example


def get_ordered_count(shop: RunningExample, item: str) -> int:
    response = http_request(shop.sidecar_urls["billing"], "GET", "/v1/call/storefront/bestsellers")
    return int(response.body["ordered"].get(item, 0))


@pytest.mark.long  # the tests below call the same shop
def test_shop_example_calls_return_expected_results(tmp_path: Path) -> None:
    with running_example("shop-sdk", tmp_path / "examples") as example:
        wait_for(
            lambda: len(re.findall("^shopper +│ .*  [1-5][0-9][0-9]  ", example.dev.output, re.MULTILINE)) > 7,
            60,
            "each call",
        )
        assert example.dev.stop() == 0, example.dev.output
    summary = re.search(r"(\d+) calls, (\d+) as expected", example.dev.output)
    assert summary is not None, example.dev.output
    assert summary[1] == summary[2]


def test_sdk_storefront_example_completes_a_sale_by_calling_other_services(shop: RunningExample) -> None:
    sale = post(
        shop.sidecar_urls["billing"], "/v1/call/storefront/buy", {"customer": "ada", "item": "teapot", "quantity": 2}
    )
    assert sale.status == 201, sale.text
    assert sale.headers["Meshq-Served-By"].startswith("storefront/1.0.0/")
    order, charge = sale.body["order"], sale.body["charge"]
    assert order["total_cents"] == charge["amount_cents"] == 7800
    assert order["charge"] == charge["id"]
    declined = post(
        shop.sidecar_urls["billing"], "/v1/call/storefront/buy", {"customer": "ada", "item": "samovar", "quantity": 2}
    )
    assert (declined.status, declined.body["code"]) == (402, "app-error")
    assert "the card limit is 100000 cents" in declined.body["detail"]


@pytest.mark.parametrize(("major", "version"), [("1", "1.4.2"), ("2", "2.0.0")], ids=["SDK", "plain"])
def test_orders_example_exposes_same_api_with_and_without_sdk(shop: RunningExample, major: str, version: str) -> None:
    url, api = shop.sidecar_urls["storefront"], f"/v1/call/orders@{major}/orders"
    placed = post(url, api, {**LINE, "item": f"kettle {major}"})
    order = placed.body
    headers = {name.lower(): value for name, value in placed.headers.items()}
    assert (placed.status, headers["location"]) == (201, f"{api}/{order['id']}")
    assert placed.headers["Meshq-Served-By"].startswith(f"orders/{version}/")
    assert (order["state"], order["total_cents"], order["id"][:2]) == ("placed", 1350, f"{major}-")
    assert http_request(url, "GET", f"{api}/{order['id']}").body == order
    assert order in http_request(url, "GET", f"{api}?limit=100").body["orders"]  # the shopper orders too
    assert http_request(url, "POST", f"{api}/{order['id']}/cancel", "").body["state"] == "cancelled"
    assert http_request(url, "POST", f"{api}/{order['id']}/cancel", "").status == 409
    assert http_request(url, "GET", f"{api}/{major}-none").status == 404
    assert post(url, api, {**LINE, "quantity": 0}).status in (400, 422)
    wait_for(lambda: get_ordered_count(shop, f"kettle {major}") == 3, 60, "the storefront to hear of it")


def test_stdlib_client_calls_and_publishes_without_sdk(shop: RunningExample) -> None:
    url = shop.sidecar_urls["storefront"]
    before = get_ordered_count(shop, "scone")
    first, second = run_stdlib_client(url), run_stdlib_client(url)
    bought = re.search(r"^bought: ((\d)-\w+) from storefront/1\.0\.0/", first, re.MULTILINE)
    assert bought is not None, first
    assert bought[0] in second, "the same idempotency key is the same purchase"
    assert http_request(url, "GET", f"/v1/call/orders@{bought[2]}/orders/{bought[1]}").body["item"] == "teapot"
    for output in (first, second):
        durable = re.search(r"^ordered: (1-\w+) which is done$", output, re.MULTILINE)
        assert durable is not None, output
        order = http_request(url, "GET", f"/v1/call/orders@1/orders/{durable[1]}").body
        assert (order["customer"], order["quantity"]) == ("bob", 3)
        assert re.search(r"^published: [0-9a-f]{32}$", output, re.MULTILINE), output
    # The second time, the order is recognised by its ID as already counted.
    wait_for(lambda: get_ordered_count(shop, "scone") == 3, 60, "the storefront to hear of it")
    assert before == 0


def run_stdlib_client(url: str) -> str:
    done = subprocess.run(
        [sys.executable, "-W", "error", CLIENT],
        env=environment(MESHQ_URL=url),
        capture_output=True,
        text=True,
        timeout=WAIT_TIMEOUT_SECONDS,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    return done.stdout


def test_stdlib_client_is_short_and_imports_only_standard_library() -> None:
    text = CLIENT.read_text()
    assert len(text.splitlines()) <= 40
    imported = {
        name.partition(".")[0]
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Import | ast.ImportFrom)
        for name in ([each.name for each in node.names] if isinstance(node, ast.Import) else [str(node.module)])
    }
    assert imported <= sys.stdlib_module_names
