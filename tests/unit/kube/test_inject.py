"""`meshq inject` and `meshq uninject`: what a pod gets, what is said of it, and which pods get none."""

from pathlib import Path
from typing import Any

import pytest
import yaml
from typer.testing import CliRunner

from meshq import __version__
from meshq.cli.main import app
from meshq.kube.inject import Result, inject, uninject
from meshq.kube.pod import OPTIONS, SidecarChoice
from meshq.settings import load
from tests.data.corpus.manifests import MANIFESTS, Case
from tests.support import ROOT
from tests.support.kube_schema import faults

DEPLOYING = ROOT / "docs" / "deploying.md"
ORDERS = """\
# The shop's orders.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders-v2
spec:
  selector: {matchLabels: {app: orders}}
  template:
    metadata:
      labels: {app: orders, version: v2}  # the selector's, and the version
    spec:
      # Migrations need the mesh too.
      initContainers:
      - name: migrate
        image: "shop/migrate:1"
      containers:
      - name: orders
        image: 'shop/orders:7'
        ports:
        - {containerPort: 9090, name: metrics}
        - {containerPort: 8080, name: http}
        readinessProbe:
          httpGet: {path: /healthz, port: http}
---
apiVersion: v1
kind: Service
metadata: {name: orders}
spec: {ports: [{port: 80}]}
"""


def pod_of(result: Result) -> dict[str, Any]:
    found: dict[str, Any] = next(yaml.safe_load_all(result.text))["spec"]["template"]["spec"]
    return found


def settings(pod: dict[str, Any]) -> dict[str, str]:
    return {entry["name"]: entry["value"] for entry in pod["initContainers"][0]["env"] if "value" in entry}


def annotated(**annotations: str) -> str:
    named = "".join(f'\n        meshq.io/{name.replace("_", "-")}: "{value}"' for name, value in annotations.items())
    return ORDERS.replace("    metadata:\n", f"    metadata:\n      annotations:{named}\n", 1)


def beside(field: str, text: str = ORDERS) -> str:
    """With one more field of the pod."""
    return text.replace("      containers:", f"      {field}\n      containers:")


def refusal(text: str, *, native: bool = True) -> str:
    """Why there is no sidecar; and nothing was changed."""
    result = inject(text, SidecarChoice(native=native))
    assert result.text == text
    (told,) = result.told
    assert told.refused
    return told.what


def test_all_but_the_sidecar_stays_as_it_was_written() -> None:
    lines = inject(ORDERS, SidecarChoice()).text.splitlines()
    assert [line for line in ORDERS.splitlines() if line not in lines] == [
        "      labels: {app: orders, version: v2}  # the selector's, and the version"
    ]
    assert (
        "      labels: {app: orders, version: v2, meshq.io/service: orders}  # the selector's, and the version" in lines
    )


def test_the_sidecar_comes_first_and_outlives_the_app() -> None:
    pod = pod_of(inject(ORDERS, SidecarChoice()))
    assert [container["name"] for container in pod["initContainers"]] == ["meshq", "migrate"]
    assert pod["initContainers"][0]["restartPolicy"] == "Always"
    assert pod["containers"][0]["lifecycle"]["preStop"]["httpGet"] == {"path": "/drained?timeout=25s", "port": 3601}


def test_service_version_port_and_health_are_found_and_said() -> None:
    result = inject(ORDERS, SidecarChoice())
    found = settings(pod_of(result))
    assert (
        found
        | {
            "MESHQ_SERVICE": "orders",
            "MESHQ_SERVICE_VERSION": "2.0.0",
            "MESHQ_WORKLOAD": "orders-v2",
            "MESHQ_APP_PORT": "8080",
            "MESHQ_APP_HEALTH": "/healthz",
        }
        == found
    )
    (told,) = result.told
    assert str(told.name) == "deployment/orders-v2"
    assert told.what == (
        "injected: service orders (label app), version 2.0.0 (label version), port 8080 (http), settings from Secret meshq-orders"
    )


def test_every_setting_is_an_annotation() -> None:
    text = annotated(
        service="bills", service_version="3.1.0", app_port="9090", retry="2:1s", sidecar_memory_limit="1Gi"
    )
    pod = pod_of(inject(text, SidecarChoice()))
    found = settings(pod)
    assert (found["MESHQ_SERVICE"], found["MESHQ_SERVICE_VERSION"], found["MESHQ_APP_PORT"]) == (
        "bills",
        "3.1.0",
        "9090",
    )
    assert (found["MESHQ_RETRY"], found["MESHQ_MAX_MEMORY"]) == ("2:1s", str(2**29))
    assert "MESHQ_APP_HEALTH" not in found, "that is of another port"
    assert pod["initContainers"][0]["resources"]["limits"] == {"memory": "1Gi"}
    assert pod["volumes"][0]["secret"] == {"secretName": "meshq-bills"}
    del found["MESHQ_CONFIG"]
    assert load({**found, "MESHQ_BROKER_URL": "embedded:", "MESHQ_REGISTRY_URL": "embedded:"}).service == "bills"


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (beside("hostNetwork: true"), "the node's network (hostNetwork)"),
        (ORDERS.replace("name: migrate", "name: meshq"), "a container meshq that `meshq inject` did not make"),
        (
            beside("volumes: [{name: meshq-settings, emptyDir: {}}]"),
            "a volume meshq-settings that `meshq inject` did not",
        ),
        (
            beside(
                "securityContext: {sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: '1024'}]}",
                annotated(host_ports="80"),
            ),
            "port_start is 1024, and its sidecar has port 80: set it to 80",
        ),
        (annotated(app_prot="80"), "no annotation meshq.io/app-prot; did you mean meshq.io/app-port?"),
        (annotated(app_port="eighty"), "annotation meshq.io/app-port: 'eighty' is not a whole number"),
        (annotated(drain_timeout="60s"), "set terminationGracePeriodSeconds to 65"),
        (annotated(app_port="80").replace('"80"', "80"), 'annotations are text: write meshq.io/app-port: "80"'),
        (
            ORDERS.replace("{app: orders, version: v2}", "&labels {app: orders}").replace(
                "spec:\n      #", "spec:\n      x: *labels\n      #"
            ),
            "",
        ),
    ],
)
def test_who_can_have_no_sidecar_is_told_why(text: str, said: str) -> None:
    if said:
        assert said in refusal(text)
    else:
        assert uninject(inject(text, SidecarChoice()).text).text == text


@pytest.mark.parametrize("limit", ["256000000", "256000k", "256M", "250000Ki"])
def test_the_memory_limit_in_the_units_of_kubernetes(limit: str) -> None:
    found = settings(pod_of(inject(annotated(sidecar_memory_limit=limit), SidecarChoice())))
    assert found["MESHQ_MAX_MEMORY"] == "128000000"


def test_traces_are_set_up_by_the_names_of_opentelemetry() -> None:
    found = settings(pod_of(inject(annotated(otel_exporter_otlp_endpoint="http://collector:4318"), SidecarChoice())))
    assert found["OTEL_EXPORTER_OTLP_ENDPOINT"] == "http://collector:4318"


def test_what_is_written_elsewhere_is_left_alone() -> None:
    text = "common: &labels {app: a}\n" + ORDERS.split("---")[0].replace("{app: orders, version: v2}", "*labels")
    assert "labels is an alias" in refusal(text)


def test_a_sidecar_that_is_written_elsewhere_is_not_taken_out() -> None:
    text = (
        "x: &marks {meshq.io/injected: 0.1.0, team: shop}\n"
        "kind: Pod\nmetadata: {name: a, annotations: *marks}\nspec: {containers: [{name: a}]}\n"
    )
    result = uninject(text)
    (told,) = result.told
    assert (result.text, told.refused) == (text, True)
    assert "annotations is an alias" in told.what


def test_a_pod_may_stay_out() -> None:
    text = annotated(inject="disabled")
    assert inject(text, SidecarChoice()).text == text


def test_beside_the_classic_form_a_job_would_never_end() -> None:
    job = ORDERS.split("---")[0].replace("apps/v1", "batch/v1").replace("Deployment", "Job")
    assert "a classic sidecar never ends" in refusal(job, native=False)
    pod = pod_of(inject(ORDERS, SidecarChoice(native=False)))
    assert [container["name"] for container in pod["containers"]] == ["meshq", "orders"]
    assert "restartPolicy" not in pod["containers"][0]


def test_the_drain_fits_into_the_time_that_the_pod_has() -> None:
    text = beside("terminationGracePeriodSeconds: 90")
    assert settings(pod_of(inject(text, SidecarChoice())))["MESHQ_DRAIN_TIMEOUT"] == "85s"


def test_low_ports_are_opened_and_a_spool_has_a_place() -> None:
    pod = pod_of(inject(annotated(host_ports="80", spool_dir="/spool"), SidecarChoice()))
    assert pod["securityContext"] == {"sysctls": [{"name": "net.ipv4.ip_unprivileged_port_start", "value": "80"}]}
    assert {"name": "meshq-spool-of-pod", "emptyDir": {}} in pod["volumes"]
    assert {"name": "meshq-spool-of-pod", "mountPath": "/spool"} in pod["initContainers"][0]["volumeMounts"]


def test_two_workloads_of_one_service_are_pointed_out() -> None:
    other = ORDERS.split("---")[0].replace("orders-v2", "cart")
    warned = [told.what for told in inject(f"{other}---\n{ORDERS}", SidecarChoice()).told if "warning" in told.what]
    assert len(warned) == 1
    assert "deployment/cart is service orders too" in warned[0]


@pytest.mark.parametrize("native", [True, False])
def test_kubernetes_knows_every_field(native: bool) -> None:
    text = inject(annotated(host_ports="80", spool_dir="/spool"), SidecarChoice(native=native)).text
    assert faults(next(yaml.safe_load_all(text))) == []
    assert faults(yaml.safe_load(text.partition("---")[0].replace("restartPolicy", "restart")))[:1] == (
        ["Deployment.spec.template.spec.initContainers.0 has no field restart"] if native else []
    )


# --- the command ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("case", MANIFESTS, ids=lambda case: case.name)
def test_in_twice_and_out_leaves_every_byte(case: Case, native: bool) -> None:
    choice = SidecarChoice(native=native)
    result = inject(case.text, choice)
    if native:
        told = [each.refused for each in result.told if not each.what.startswith("warning")]
        assert (told.count(False), told.count(True)) == (case.sidecars, case.refused)
    assert inject(result.text, choice).text == result.text
    assert uninject(result.text).text == case.text


def test_from_a_pipe_to_a_pipe() -> None:
    injected = CliRunner().invoke(app, ["inject", "-", "--image", "registry.shop/meshq:1"], input=ORDERS)
    assert injected.exit_code == 0
    assert "image: registry.shop/meshq:1" in injected.stdout
    assert "deployment/orders-v2 injected: service orders" in injected.stderr
    again = CliRunner().invoke(app, ["uninject", "-"], input=injected.stdout)
    assert (again.exit_code, again.stdout, again.stderr) == (0, ORDERS, "deployment/orders-v2 uninjected\n")


def test_a_refusal_is_a_failure_and_the_rest_goes_through(tmp_path: Path) -> None:
    file = tmp_path / "shop.yaml"
    file.write_text(ORDERS + "---\n" + annotated(drain_timeout="1h").replace("orders-v2", "slow"))
    done = CliRunner().invoke(app, ["inject", str(file)])
    assert done.exit_code == 1
    assert "deployment/slow NOT injected: it has 30 s to end" in done.stderr
    assert done.stdout.count(f"image: meshq-sidecar:{__version__}") == 1


@pytest.mark.parametrize("text", ["a: {{ .Values.a }}b", "a: [", "\tx: 1"])
def test_what_is_no_yaml_is_wrong_usage(text: str) -> None:
    done = CliRunner().invoke(app, ["inject", "-"], input=text)
    assert (done.exit_code, done.stdout) == (2, "")
    assert "is not YAML: line" in done.stderr


def test_the_documents_know_every_annotation() -> None:
    text = DEPLOYING.read_text()
    assert [name for name in OPTIONS if f"`{name}`" not in text and f"`meshq.io/{name}`" not in text] == []
