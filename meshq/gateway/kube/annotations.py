"""Decides which annotations the gateway can ignore without widening access.

Ingress controllers take authentication, allow-lists and arbitrary proxy configuration from annotations, and no list of
those is ever complete. So an annotation counts as a restriction unless it is known to be harmless.
"""

import re
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from typing import NamedTuple


def _any_of(patterns: str) -> str:
    return f"(?:{'|'.join(patterns.split())})"


_TOOL_DOMAINS = _any_of(r"""
    kubectl\.kubernetes\.io app\.kubernetes\.io config\.kubernetes\.io config\.k8s\.io helm\.sh argoproj\.io fluxcd\.io
    kapp\.k14s\.io werf\.io pulumi\.com skaffold\.dev tilt\.dev spinnaker\.io cattle\.io gitlab\.com
    configmanagement\.gke\.io configsync\.gke\.io crossplane\.io kyverno\.io cert-manager\.io certmanager\.k8s\.io
    external-dns\.alpha\.kubernetes\.io external-dns\.kubernetes\.io prometheus\.io datadoghq\.com stakater\.com
    backstage\.io a8r\.io gethomepage\.dev hajimari\.io checkov\.io kube-linter\.io
    telepresence\.getambassador\.io
""")
_DESCRIPTIVE_WORDS = _any_of("""
    owners? team contact maintainers? description notes? comment docs documentation runbook repo repository commit
    revision version ticket cost-center managed-by created-by
""")
_METADATA = re.compile(
    _any_of(rf"""
        ([^/]+\.)?{_TOOL_DOMAINS}/.+
        kubernetes\.io/(change-cause|description|tls-acme)
        ingressclass\.kubernetes\.io/is-default-class
        ingress\.kubernetes\.io/(backends|(https-)?forwarding-rule|(https-)?target-proxy|url-map)
        [^/.]+
    """)
)
"""Keys that do not configure a proxy. Kubernetes reserves keys without a prefix for users' own purposes."""
_DESCRIPTIVE = re.compile(rf"[^/]+/{_DESCRIPTIVE_WORDS}|[^/.]+/.+")
"""Users' own keys: a descriptive name, or a prefix that is not a domain, as in `checksum/config`."""
_PROXY = re.compile(
    r"[^/]*(ingress|nginx|traefik|haproxy|konghq|contour|apisix|ambassador|skipper|f5\.com|citrix|pomerium|ngrok).*"
    r"|.*/(backend-config|skipper-.*)"
)
"""Keys of well-known ingress controllers."""
_TUNING = re.compile(
    _any_of(r"""
        (proxy-)?(connect|read|send|request|response|write)-timeout=.* timeout-(connect|server|client|tunnel|queue)=.*
        proxy-buffer.* proxy-(request-buffering|busy-buffers-size|max-temp-file-size|http-version|next-upstream.*)=.*
        (proxy|client-max)-body-size=.* client-body-buffer-size=.* (num-)?retries=.* retry-on=.*
        affinity.* session-cookie-.* service\.sticky.* load-balance=.* lb-method=.* upstream-hash-by.*
        service-upstream=.* backend-protocol.* protocol=.* upstream-protocol\..* service\.serversscheme=.*
        websocket-(routes|services)=.*
        enable-cors=.* cors-.* enable-(access-log|rewrite-log|opentracing|opentelemetry)=.*
        health-?check-.* health-probe-.* success-codes=.* target-type=.* tags=.* scheme=internet-facing
        ingress\.class=.* (force-)?ssl-redirect=false ingress\.allow-http=true use-regex=false
        strip-path=false preserve-host=true router\.entrypoints=(web|web,\s*websecure|websecure,\s*web)
        (white|allow)list-source-range=0\.0\.0\.0/0,\s*::/0
    """),
    re.DOTALL,
)
"""Settings, as `name=value`, that restrict nothing. cert-manager puts the last one on its HTTP-01 solvers."""
_HTTPS_ONLY = re.compile(
    _any_of(r"""
        (force-)?ssl-redirect=true redirect-to-https=true ingress\.allow-http=false
        router\.tls=true router\.entrypoints=websecure
    """)
)


class AnnotationReview(NamedTuple):
    """The keys of an object's annotations that ask something of the gateway."""

    ignored: list[str]
    """Not implemented, and harmless to ignore."""
    unsupported: list[str]
    """Not implemented, and possibly a restriction."""
    https_only: list[str]
    """Forbid plain HTTP. Only an Ingress can enforce this."""

    @property
    def warnings(self) -> list[str]:
        """One message for each ignored annotation."""
        return [f"annotation {key} is not supported and is ignored" for key in self.ignored]

    @property
    def errors(self) -> list[str]:
        """One message for each annotation that may be a restriction."""
        return [describe_unsupported(key) for key in (*self.unsupported, *self.https_only)]


def describe_unsupported(key: str) -> str:
    return (
        f"annotation {key} is not supported and may restrict access, so requests are rejected: remove it, or add it to "
        "the gateway's ignoredAnnotations"
    )


def review_annotations(
    annotations: Mapping[str, str], ignored_patterns: Sequence[str], *, proxy_keys_only: bool = False
) -> AnnotationReview:
    """Sorts annotations by the effect of ignoring them.

    Args:
        annotations: The annotations of one object.
        ignored_patterns: Glob patterns for the keys that the operator has declared harmless.
        proxy_keys_only: Consider only the keys of well-known ingress controllers. This is for Services, whose
            annotations are mostly addressed to other software.
    """
    review = AnnotationReview([], [], [])
    for key, value in sorted(annotations.items()):
        if _METADATA.fullmatch(key) or any(fnmatchcase(key, pattern) for pattern in ignored_patterns):
            continue
        if not _PROXY.fullmatch(key) and (proxy_keys_only or _DESCRIPTIVE.fullmatch(key)):
            continue
        setting = f"{key.rpartition('/')[2]}={value.strip().lower()}"
        if _TUNING.fullmatch(setting):
            review.ignored.append(key)
        elif _HTTPS_ONLY.fullmatch(setting):
            review.https_only.append(key)
        else:
            review.unsupported.append(key)
    return review
