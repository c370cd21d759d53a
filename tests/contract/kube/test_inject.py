"""A real API server takes what `meshq inject` makes of a manifest, field by field."""

import re
import subprocess
from pathlib import Path

import pytest

from meshq.kube.inject import inject, uninject
from meshq.kube.pod import SidecarChoice
from tests.data.corpus.manifests import MANIFESTS
from tests.support.servers.kubernetes import Cluster, program

pytestmark = pytest.mark.kubernetes
CREATE = ("create", "--dry-run=server", "--validate=strict", "-o", "name", "-f")
TEXTS = {case.name: case.text for case in MANIFESTS}
STRICT = "pod-security.kubernetes.io/enforce=restricted"


@pytest.mark.parametrize("native", [True, False])
def test_it_takes_manifests_with_sidecars_as_it_takes_them_without(kube: Cluster, tmp_path: Path, native: bool) -> None:
    for name in {
        name for text in TEXTS.values() for name in re.findall(r'^  namespace: "?([a-z-]+)', text, re.MULTILINE)
    }:
        kube.kubectl("apply", "-f", "-", text=f"{{apiVersion: v1, kind: Namespace, metadata: {{name: {name}}}}}")
    made = []
    for folder, change in (("without", str), ("with", lambda text: inject(text, SidecarChoice(native=native)).text)):
        (tmp_path / folder).mkdir()
        for number, text in enumerate(TEXTS.values()):
            name = f"{number:02}.{'json' if text.startswith('{') else 'yaml'}"
            (tmp_path / folder / name).write_bytes(change(text).encode())
        made.append(kube.kubectl(*CREATE, str(tmp_path / folder)).splitlines())
    assert len(made[0]) > len(TEXTS)
    assert len(made[1]) == len(made[0])


def test_a_sidecar_is_allowed_wherever_its_app_is(kube: Cluster) -> None:
    kube.kubectl("create", "namespace", "strict")
    kube.kubectl("label", "namespace", "strict", STRICT)
    text = TEXTS["a pod that the strictest admission takes"]
    assert kube.kubectl("-n", "strict", *CREATE, "-", text=inject(text, SidecarChoice()).text) == "pod/strict\n"


def test_what_the_server_prints_can_be_injected_and_applied(kube: Cluster) -> None:
    kube.kubectl("create", "-f", "-", text=TEXTS["kubectl create deployment --dry-run"])
    for form in ("yaml", "json"):
        printed = kube.kubectl("get", "deployment", "web", "--show-managed-fields", "-o", form)
        injected = inject(printed, SidecarChoice()).text
        assert uninject(injected).text == printed
        kube.kubectl("replace", "--dry-run=server", "--validate=strict", "-f", "-", text=injected)


def test_the_chart_that_helm_begins_with(kube: Cluster, tmp_path: Path) -> None:
    helm = program("helm")
    subprocess.run([helm, "create", tmp_path / "shop"], check=True, capture_output=True, timeout=60)
    rendered = subprocess.run([helm, "template", tmp_path / "shop"], check=True, capture_output=True, timeout=60)
    text = rendered.stdout.decode()
    injected = inject(text, SidecarChoice())
    assert [told.name for told in injected.told if told.what.startswith("injected")]
    assert uninject(injected.text).text == text
    kube.kubectl(*CREATE, "-", text=injected.text)
