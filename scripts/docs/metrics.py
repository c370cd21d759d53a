"""docs/metrics.md, made from what a sidecar and `meshq signals` really answer to `/metrics`: `make docs`."""

import asyncio
from pathlib import Path
from tempfile import TemporaryDirectory

from prometheus_client.parser import text_string_to_metric_families

from meshq.adapters.clock import SystemClock
from meshq.adapters.embedded.broker import EmbeddedHub
from meshq.adapters.embedded.registry import EmbeddedRegistry
from meshq.adapters.embedded.store import EmbeddedStore
from meshq.adapters.metrics import EVENTS, EVENTS_WITH_REASON, SignalMetrics
from meshq.interfaces import Metrics
from meshq.scaling.signals import GAUGES, LABELS
from meshq.settings import load_settings
from meshq_sidecar.app import Sidecar
from scripts.docs.reference import ROOT, format_table

METRICS_PATH = ROOT / "docs" / "metrics.md"


def _record_sample_traffic(metrics: Metrics) -> None:
    """A metric with labels is served from its first message on."""
    metrics.record_call("orders", "host", "200", 0.1)
    metrics.record_handled("orders.v1", "200", 0.1)
    for event in EVENTS:
        metrics.count(f"{event}:why" if event in EVENTS_WITH_REASON else event)


async def scrape_sidecar() -> str:
    """Its whole answer, with a spool."""
    with TemporaryDirectory() as folder:
        settings = load_settings(
            {
                "MESHQ_SERVICE": "orders",
                "MESHQ_SERVICE_VERSION": "1.0.0",
                "MESHQ_INSTANCE": "orders-1",
                "MESHQ_BROKER_URL": "embedded:",
                "MESHQ_REGISTRY_URL": "embedded:",
                "MESHQ_SPOOL_DIR": folder,
            }
        )
        clock = SystemClock()
        hub, store = EmbeddedHub(None, clock), EmbeddedStore(clock)
        sidecar = Sidecar(settings, hub.connect("orders"), EmbeddedRegistry(clock), store, clock)
        try:
            _record_sample_traffic(sidecar.metrics)
            return sidecar.metrics.render().decode()
        finally:
            await sidecar.stop()
            await hub.close()
            await store.close()


def scrape_signals() -> str:
    rows = [(("orders", "1", "orders.v1"), dict.fromkeys(GAUGES, 1.0))]
    return SignalMetrics(GAUGES, LABELS, lambda: rows, lambda: True, "1.0.0").render().decode()


def format_metrics_table(exposition: str) -> str:
    """A row for each metric, by name."""
    rows = []
    for family in text_string_to_metric_families(exposition):
        name = f"{family.name}_total" if family.type == "counter" else family.name
        labels = dict.fromkeys(label for sample in family.samples for label in sample.labels if label != "le")
        rows.append([f"`{name}`", family.type, ", ".join(f"`{label}`" for label in labels), family.documentation])
    return format_table(["metric", "type", "labels", "meaning"], sorted(rows))


def render_metrics_page() -> str:
    return PAGE_TEMPLATE.format(
        sidecar=format_metrics_table(asyncio.run(scrape_sidecar())), signals=format_metrics_table(scrape_signals())
    )


PAGE_TEMPLATE = """\
For operators: every metric of meshq, for Prometheus and whatever reads its format.

<!-- Made by `make docs` from what the programs serve: change the texts in the code. -->

# Metrics

Each sidecar serves its own on `/metrics` of port 3601, and [`meshq signals`](scaling.md) those of every topic on port 3592. Times are in
seconds, sizes in bytes. What is not known has no series; it is never 0.

| label | values |
| --- | --- |
| `service` | a service of the mesh; `unknown` for a name that the registry does not know |
| `topic` | a service and its major, such as `orders.v2`, or an event and its major |
| `code` | the status of an answer, an [error code](calling.md#the-answer) of the mesh, `client-closed` for a caller that left, or how an attempt at the app failed: `refused`, `reset`, `timeout` |
| `route` | the way by which the call came in: never a path |
| `reason` | why; of dead letters as `meshq dead list` shows it |
| `version` | of `meshq_build_info` the version of meshq; of `meshq_scale_…` the major version of the service |
| `service_version` | the version of the sidecar's own service |
| `result` | the outcome of a DNS query. `mesh`: answered from the registry; `forwarded`: answered by the pod's resolvers; `cached`: a cached answer from those resolvers; `nodata`: the name has no record of this type; `nxdomain`: the mesh has no such name; `not-ready`: the sidecar had no registry snapshot yet; `failed`: no resolver answered. `refused`, `malformed` and `dropped` queries were neither resolved nor forwarded |

A sidecar counts at most 2,000 combinations of labels of one metric; those beyond have the value `other`.

[deploy/monitoring/](../deploy/monitoring/) has a configuration of Prometheus that finds them in Kubernetes, alert rules that say
what to do, and two dashboards for Grafana (Dashboards, New, Import).

## A sidecar

{sidecar}

The three metrics of the spool are there only with `MESHQ_SPOOL_DIR`.

## meshq signals

{signals}
"""


def render_pages() -> dict[Path, str]:
    """File -> what it has to hold."""
    return {METRICS_PATH: render_metrics_page()}
