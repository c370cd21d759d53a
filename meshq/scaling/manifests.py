"""The manifests for each way of scaling. They work as printed, and comments explain the traps of each way.

Facts about Kubernetes: tolerances per HPA are behind a feature gate that is off in 1.33 and on from 1.35 (a
kube-apiserver without them drops the field); an HPA with `minReplicas: 0` needs a gate that is off until 1.36 and on
from 1.37."""

import json
import re
from textwrap import indent, wrap
from urllib.parse import quote

from meshq.core.names import topic
from meshq.scaling import GRPC_PORT, HTTP_PORT, HTTPS_PORT
from meshq.scaling.manifest_plan import BadPlan, ManifestPlan, SignalsService, check

METRIC = "meshq-desired-replicas"
"""The metric's name in the External Metrics API."""
SERIES = "meshq_scale_desired_replicas"
"""The metric's name in Prometheus."""
TOLERANCE_KNOWN, TOLERANCE_ON, ZERO_ON = (1, 33), (1, 35), (1, 37)
"""Versions of Kubernetes; see above."""


def manifest(plan: ManifestPlan, kind: str) -> str:
    """YAML documents, separated by `---`. `kind`: `keda`, `hpa`, `prometheus-adapter` or `direct`. Raises BadPlan."""
    check(plan)
    if plan.prometheus and kind != "keda":
        raise BadPlan("--prometheus", "goes with --for keda alone: prometheus-adapter has its own")
    if plan.with_apiservice and kind != "hpa":
        raise BadPlan("--with-apiservice", "goes with --for hpa alone: that needs the API of external metrics")
    if plan.scale_to_zero and kind in ("keda", "direct"):
        raise BadPlan(
            "--scale-to-zero", f"has no effect with --for {kind}, which scales to zero without a feature gate"
        )
    if plan.address and (
        plan.prometheus or kind == "prometheus-adapter" or (kind == "hpa" and not plan.with_apiservice)
    ):
        raise BadPlan("--address", "has no effect, because these manifests do not refer to `meshq signals`")
    match kind:
        case "keda":
            return _keda_prometheus(plan) if plan.prometheus else _keda_push(plan)
        case "hpa" if plan.with_apiservice:
            return f"{_hpa(plan)}---\n{_api_service(plan)}"
        case "hpa":
            return _hpa(plan)
        case "prometheus-adapter":
            return _adapter(plan)
        case _:
            return _direct(plan)


def _first_start(matchers: str) -> str:
    """A PromQL expression that is 1 if the registry has no matching topic, and empty otherwise (first_start.py)."""
    return f"(absent(meshq_scale_signal_stale{{{matchers}}}) and on() meshq_signals_topics_complete == 1)"


# --- the direct mode --------------------------------------------------------------------------------------------------


def _direct(plan: ManifestPlan) -> str:
    without_wishes(plan, "the direct mode")
    if plan.major is None:
        raise BadPlan("--version", f"say which version Deployment {plan.target} runs: --version 2")
    server = plan.server
    about = header(
        f"`meshq signals` sets the replicas of Deployment {plan.namespace}/{plan.target} by itself, as it wants them for {plan.of}.",
        f"Give it this setting (separate Deployments with commas): MESHQ_SIGNALS_DIRECT={plan.namespace}/{plan.target}="
        f"{topic(plan.service, plan.major)}:{plan.min or 0}-{plan.max}",
        f"It runs as the service account {server.name} in {server.namespace}, which gets its rights here.",
        "Of several replicas of `meshq signals` the one that leads acts. Before it takes pods away it tells the least busy instances to "
        "drain, and marks their pods for deletion once they have finished.",
        f"Nothing else may scale {plan.target}: where an HPA or a ScaledObject does, `meshq signals` refuses to.",
        REPLICAS,
    )
    rules = f"""\
- apiGroups: [apps]
  resources: [deployments/scale]
  resourceNames: [{name(plan.target)}]
  verbs: [get, patch]
- apiGroups: [""] # to mark the pods to remove: controller.kubernetes.io/pod-deletion-cost
  resources: [pods]
  verbs: [list, patch]
- apiGroups: [autoscaling] # this rule and the next: to find other scalers of the Deployment
  resources: [horizontalpodautoscalers]
  verbs: [list]
- apiGroups: [keda.sh]
  resources: [scaledobjects]
  verbs: [list]
"""
    return about + rights(plan.name, rules, server, plan.namespace)


# --- prometheus-adapter -----------------------------------------------------------------------------------------------

CONFIG = "meshq-prometheus-adapter"


def _adapter(plan: ManifestPlan) -> str:
    without_wishes(plan, "prometheus-adapter")
    hpa = _autoscaler(
        plan,
        SERIES,
        "While meshq has no fresh figures there is no series, and the HPA leaves the replicas as they are.",
    )
    return f"{_rule(plan)}---\n{hpa}"


def _rule(plan: ManifestPlan) -> str:
    about = header(
        "prometheus-adapter makes an external metric of meshq's series. The rule serves all services: apply it only once.",
        f"Give this ConfigMap to the adapter (its Helm chart, in the same namespace: `rules.existing: {CONFIG}`). That takes the place "
        "of all its rules: where it has others, add this one to them instead (`rules.external`).",
        "Prometheus has to scrape port 3592 of `meshq signals`. The adapter's --metrics-relist-interval must not be shorter than the "
        "time between two scrapes, or the metric comes and goes.",
        "The API of external metrics has one server in a cluster: neither KEDA nor `meshq signals` besides the adapter.",
    )
    return f"""\
{about}\
apiVersion: v1
kind: ConfigMap
metadata:
  name: {CONFIG}
  namespace: {name(plan.namespace)}
data:
  config.yaml: |
    externalRules:
    - seriesQuery: '{{__name__="{SERIES}"}}'
      resources:
        namespaced: false # else only series that have the namespace of the HPA would count
      # max, because every replica of `meshq signals` has the series, and an HPA adds up what it gets. Add no
      # `or vector(0)`: an absent series means unknown, not 0. The second part starts a version that has never run.
      metricsQuery: 'max(<<.Series>>{{<<.LabelMatchers>>}}) by (service, version) or {_first_start("<<.LabelMatchers>>")}'
"""


# --- KEDA: a ScaledObject with the external-push scaler, or with Prometheus -------------------------------------------

FALLBACK = (
    "There is no `fallback`, on purpose. While meshq has no fresh figures it answers UNAVAILABLE, and KEDA leaves the replicas "
    "as they are; a fallback would put a fixed number in their place. It would not help either where KEDA does not reach meshq "
    "(keda#8056, keda#5525), nor lead out of zero (keda#7239)."
)
TLS = (
    'Where `meshq signals` has a certificate (MESHQ_SIGNALS_CERT), KEDA has to speak TLS: put `enableTLS: "true"` into the trigger\'s '
    "metadata, and the certificate's authority as `caCert` into a TriggerAuthentication."
)


def _keda_push(plan: ManifestPlan) -> str:
    metadata = {"scalerAddress": plan.signals, **labels(plan), **wishes(plan)}
    lines = "".join(f"      {key}: {json.dumps(value)}\n" for key, value in metadata.items())
    about = header(
        f"KEDA scales Deployment {plan.namespace}/{plan.target} as meshq wants it for {plan.of}.",
        f"Apply this when `meshq signals` answers at {plan.signals}. Where KEDA does not reach it at first, it may make an HPA for 80 % "
        f"CPU and leave it so (keda#7729): then delete the HPA keda-hpa-{plan.name}, and KEDA makes the right one.",
        REPLICAS,
        _alone(plan),
        FALLBACK,
        TLS,
        _one_version(plan, "the current one decides, and in a rollout both"),
    )
    polling = """\
  # From zero the push trigger wakes at once. KEDA asks this often as well, for the way back to zero; from 1 on
  # its HPA asks, every 15 s.
  pollingInterval: 15
"""
    trigger = f"""\
  - type: external-push
    # The figure is the number of replicas, and meshq names a target of 1: AverageValue keeps that number,
    # while Value would multiply it by the pods that are ready.
    metricType: AverageValue
    metadata: # text alone: numbers need their quotes
{lines}"""
    return about + _scaled_object(plan, polling, trigger)


def _keda_prometheus(plan: ManifestPlan) -> str:
    without_wishes(plan, "Prometheus")
    matching = ",".join(f'{label}="{value}"' for label, value in labels(plan).items())
    about = header(
        f"KEDA scales Deployment {plan.namespace}/{plan.target} as meshq wants it for {plan.of}, through Prometheus.",
        "Prometheus does not push: from zero it wakes after a scrape and a poll. Without --prometheus KEDA asks meshq itself, and "
        "is told at once.",
        "Prometheus has to scrape port 3592 of `meshq signals`, every 15 s or more often.",
        REPLICAS,
        _alone(plan),
        _one_version(plan, "the version that wants the most replicas decides"),
    )
    polling = "  pollingInterval: 5 # for the ways to zero and out of it; from 1 on the HPA asks, every 15 s\n"
    trigger = f"""\
  - type: prometheus
    metricType: AverageValue # Value would multiply the figure by the pods that are ready
    metadata: # text alone: numbers need their quotes
      serverAddress: {json.dumps(plan.prometheus)}
      # max, because every replica of `meshq signals` has the series. Add no `or vector(0)`: an absent series
      # means unknown, not 0. The second part starts a version that has never run.
      query: {json.dumps(f"max({SERIES}{{{matching}}}) or {_first_start(matching)}")}
      threshold: "1"
      # Usually "true": an absent series would count as 0 and end every pod. With "false" KEDA leaves them.
      ignoreNullValues: "false"
"""
    return about + _scaled_object(plan, polling, trigger)


def _alone(plan: ManifestPlan) -> str:
    return f"Nothing else may scale {plan.target}: no HPA, no other ScaledObject, no direct mode of meshq."


def _one_version(plan: ManifestPlan, what: str) -> str:
    if plan.major is not None:
        return ""
    return f"No version is named: {what}. Each version has a Deployment of its own, so name it where there are two."


def _scaled_object(plan: ManifestPlan, polling: str, trigger: str) -> str:
    return f"""\
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: {plan.name}
  namespace: {name(plan.namespace)}
spec:
  scaleTargetRef:
    name: {name(plan.target)}
  minReplicaCount: {plan.min or 0}
  maxReplicaCount: {plan.max}
{polling}\
  # Only for the last step to zero, and on top of the idle time that meshq has waited for by then. With the
  # usual 300 s the last pod would stay 5 min longer.
  cooldownPeriod: 15
  advanced:
    horizontalPodAutoscalerConfig:
      behavior: # KEDA hands it to its HPA, `tolerance` from KEDA 2.18 on
{indent(behaviour(plan), " " * 8)}\
  triggers:
{trigger}"""


# --- an HPA without KEDA, by an external metric -----------------------------------------------------------------------


def _hpa(plan: ManifestPlan) -> str:
    without_wishes(plan, "an HPA")
    return _autoscaler(
        plan,
        METRIC,
        "It asks meshq through the API of external metrics, which has one server in a cluster. KEDA brings its own: where KEDA is "
        "installed, use --for keda. Where nobody serves it yet, --with-apiservice prints the manifests that make `meshq signals` that server.",
        "While meshq has no fresh figures it answers 503, and the HPA leaves the replicas as they are.",
    )


def _autoscaler(plan: ManifestPlan, metric: str, *points: str) -> str:
    """`points` go into the comment. Raises BadPlan for a `min` of 0 that the cluster would refuse."""
    asked = quote(",".join(f"{label}={value}" for label, value in labels(plan).items()))
    path = f"/apis/external.metrics.k8s.io/v1beta1/namespaces/{plan.namespace}/{metric}?labelSelector={asked}"
    several = "Each version has a Deployment of its own, so name it (--version) where there are two."
    about = header(
        f"An HPA scales Deployment {plan.namespace}/{plan.target} as meshq wants it for {plan.of}.",
        *points,
        f"To see its figures: kubectl get --raw '{path}'",
        REPLICAS,
        f"No version is named: the HPA adds up the figures of all. {several}" if plan.major is None else "",
    )
    matched = "".join(f"{label}: {json.dumps(value)}\n" for label, value in labels(plan).items())
    return f"""\
{about}\
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {plan.name}
  namespace: {name(plan.namespace)}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: {name(plan.target)}
{indent(_least(plan), "  ")}\
  maxReplicas: {plan.max}
  behavior:
{indent(behaviour(plan), " " * 4)}\
  metrics:
  - type: External
    external:
      metric:
        name: {metric}
        selector:
          matchLabels:
{indent(matched, " " * 12)}\
      target: # the figure is the number of replicas: AverageValue 1 keeps it, Value would multiply it
        type: AverageValue
        averageValue: "1"
"""


def _least(plan: ManifestPlan) -> str:
    least = plan.min or 0
    if plan.scale_to_zero or plan.kubernetes >= ZERO_ON:
        late = "From 0 it wakes when the HPA looks next, up to 15 s later. KEDA and the direct mode are told at once."
        return f"{'' if least else note(late)}minReplicas: {least}\n"
    if plan.min == 0:
        raise BadPlan(
            "--min",
            "an HPA goes down to 1: for 0 it needs the feature gate HPAScaleToZero, which is off before Kubernetes 1.37. Say "
            "--scale-to-zero where it is on, or use --for keda or --for direct",
        )
    why = "0 needs the feature gate HPAScaleToZero (on from Kubernetes 1.37 on). KEDA and the direct mode go to zero without it."
    return f"{'' if least else note(why)}minReplicas: {max(1, least)}\n"


API = "v1beta1.external.metrics.k8s.io"


def _api_service(plan: ManifestPlan) -> str:
    """Makes `meshq signals` the server of external metrics of a cluster, once for all services."""
    server = plan.server
    about = header(
        "Once in a cluster: `meshq signals` serves the API of external metrics.",
        f"Its pods have the label app.kubernetes.io/name: {server.name} and the service account {server.name}.",
        "If it finds another server of this API at startup, it leaves the API to that one.",
    )
    return f"""\
{about}\
apiVersion: v1
kind: Service
metadata:
  name: {name(server.name)}
  namespace: {name(server.namespace)}
spec:
  selector:
    app.kubernetes.io/name: {name(server.name)}
  ports:
  - name: keda
    port: {GRPC_PORT}
  - name: http
    port: {HTTP_PORT}
  - name: external-metrics
    port: 443
    targetPort: {HTTPS_PORT}
---
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata:
  name: {API}
spec:
  group: external.metrics.k8s.io
  version: v1beta1
  groupPriorityMinimum: 100
  versionPriority: 100
  # The kube-apiserver does not check who answers. To have it check, give the certificate the name
  # {server.name}.{server.namespace}.svc, and put its authority in the place of this line: `caBundle: <PEM in base64>`.
  insecureSkipTLSVerify: true
  service:
    name: {name(server.name)}
    namespace: {name(server.namespace)}
    port: 443
---
{_metrics_rights(server)}"""


def _metrics_rights(server: SignalsService) -> str:
    readers = "The HPA controller may read external metrics. Many clusters allow that already; twice does no harm."
    looks = "`meshq signals` may check which Service serves the API of external metrics."
    read = '- apiGroups: [external.metrics.k8s.io]\n  resources: ["*"]\n  verbs: [get, list]\n'
    look = (
        f"- apiGroups: [apiregistration.k8s.io]\n  resources: [apiservices]\n  resourceNames: [{API}]\n  verbs: [get]\n"
    )
    return (
        f"{note(readers)}{rights('meshq-external-metrics', read, SignalsService('horizontal-pod-autoscaler', 'kube-system'))}---\n"
        f"{note(looks)}{rights('meshq-signals', look, server)}"
    )


# --- the parts that several ways of scaling share ---------------------------------------------------------------------


def wishes(plan: ManifestPlan) -> dict[str, str]:
    """The client's changes to the scaling policy, as texts for KEDA's metadata."""
    said = {
        "min": None if plan.min is None else str(plan.min),
        "max": str(plan.max),
        "wait": plan.wait,
        "quantile": None if plan.quantile is None else f"{plan.quantile:g}",
    }
    return {key: value for key, value in said.items() if value is not None}


def without_wishes(plan: ManifestPlan, what: str) -> None:
    """Raises BadPlan if the plan sets `wait` or `quantile`, which the scaler named by `what` cannot pass on."""
    for option, value in (("--wait", plan.wait), ("--quantile", plan.quantile)):
        if value is not None:
            raise BadPlan(
                option,
                f"{what} cannot tell meshq of it: leave it out, and set it in the scaling policy of {plan.service}",
            )


def labels(plan: ManifestPlan) -> dict[str, str]:
    """The labels of the version, for KEDA's metadata, series and external metrics."""
    return {"service": plan.service, **({} if plan.major is None else {"version": str(plan.major)})}


# --- YAML with comments, as text --------------------------------------------------------------------------------------

WIDTH = 110
"""Columns of a comment."""
REPLICAS = "Leave `replicas` out of the Deployment's own manifest. Otherwise each `kubectl apply` resets the replicas."

_PLAIN = re.compile(r"[a-z][a-z0-9-]*", re.ASCII)
_WORDS = frozenset(["y", "n", "yes", "no", "on", "off", "true", "false", "null"])
"""Words that YAML does not read as strings."""


def header(sentence: str, *points: str) -> str:
    """The comment above a document: a sentence, then a bullet for each non-empty point."""
    bullets = "".join(note(point, "- ") for point in points if point)
    return f"{note(sentence)}#\n{bullets}"


def note(text: str, bullet: str = "") -> str:
    lines = wrap(
        text,
        WIDTH,
        initial_indent=bullet,
        subsequent_indent=" " * len(bullet),
        break_long_words=False,
        break_on_hyphens=False,
    )
    return "".join(f"# {line}\n" for line in lines)


def name(text: str) -> str:
    """Quotes the name if YAML would read it as a number, a boolean or null."""
    return text if _PLAIN.fullmatch(text) and text not in _WORDS else f'"{text}"'


def rights(role: str, rules: str, account: SignalsService, namespace: str = "") -> str:
    """A Role and its RoleBinding in `namespace`, or a ClusterRole and its binding if `namespace` is empty."""
    scope, where = ("", f"  namespace: {name(namespace)}\n") if namespace else ("Cluster", "")
    return f"""\
apiVersion: rbac.authorization.k8s.io/v1
kind: {scope}Role
metadata:
  name: {role}
{where}\
rules:
{rules}\
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {scope}RoleBinding
metadata:
  name: {role}
{where}\
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {scope}Role
  name: {role}
subjects:
- kind: ServiceAccount
  name: {name(account.name)}
  namespace: {name(account.namespace)}
"""


_IGNORED = "a change of 10 % or less is ignored: with more than 10 replicas, one more or one less never happens"


def behaviour(plan: ManifestPlan) -> str:
    """The `behavior` of every HPA: follow at once and to the exact replica, because meshq has damped the figure."""
    window = (
        "meshq damps its figure itself. With the usual 300 s in scaleDown an HPA would hold the highest figure of the last 5 min on "
        "top of that."
    )
    tolerance = '  tolerance: "0"\n' if plan.kubernetes >= TOLERANCE_KNOWN else ""
    return f"""\
{note(window)}{note(_tolerance(plan))}\
scaleUp:
  stabilizationWindowSeconds: 0
{tolerance}\
  policies: # in one step; usually no more than 4 pods, or as many as there are, in 15 s
  - type: Pods
    value: {plan.max}
    periodSeconds: 15
scaleDown:
  stabilizationWindowSeconds: 0
{tolerance}\
  policies:
  - type: Percent
    value: 100
    periodSeconds: 15
"""


def _tolerance(plan: ManifestPlan) -> str:
    if plan.kubernetes >= TOLERANCE_ON:
        return f"Without a tolerance of 0, {_IGNORED}."
    if plan.kubernetes >= TOLERANCE_KNOWN:
        return (
            "WARNING: in Kubernetes 1.33 and 1.34 `tolerance` needs the feature gate HPAConfigurableTolerance, which is on from 1.35 "
            f"on. Where it is off, the field is dropped, and {_IGNORED}."
        )
    return (
        f"WARNING: Kubernetes before 1.33 has no `tolerance`: {_IGNORED}, unless kube-controller-manager runs with "
        "--horizontal-pod-autoscaler-tolerance=0. The direct mode (--for direct) follows every change."
    )
