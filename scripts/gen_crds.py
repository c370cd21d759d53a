"""Generates the chart's CustomResourceDefinitions from the pydantic models: `python -m scripts.gen_crds`."""

from typing import Any

from pydantic import BaseModel

from meshq.cli.output import as_yaml
from meshq.formats.mesh_service import MeshServiceClaimSpec, MeshServiceSpec
from meshq.kube.install import CHART_DIR

Schema = dict[str, Any]

HEADER = "# Generated from meshq/formats/mesh_service.py by `python -m scripts.gen_crds`. Do not edit.\n"
KEEP_UNKNOWN = {"x-kubernetes-preserve-unknown-fields": True}
"""Unless a client asks for strict validation, Kubernetes drops unknown keys. Kept, they appear in a condition."""
COPIED_KEYWORDS = ("type", "enum", "minimum", "maximum", "maxItems", "maxLength", "maxProperties", "required")
"""The rules that the API server enforces. The controller checks the others, with clearer messages than a pattern's."""

STRING = {"type": "string"}
TIME = {"type": "string", "format": "date-time"}
CONDITIONS = {
    "type": "array",
    "x-kubernetes-list-type": "map",
    "x-kubernetes-list-map-keys": ["type"],
    "items": {
        "type": "object",
        "required": ["type", "status"],
        "properties": {
            **dict.fromkeys(("type", "status", "reason", "message"), STRING),
            "observedGeneration": {"type": "integer", "format": "int64"},
            "lastTransitionTime": TIME,
        },
    },
}
SCALING = {
    "type": "object",
    "description": "What `meshq signals` does with the `scale` block. `state` is Active, Delegated, Pending or Failed.",
    "properties": {"state": STRING, "message": STRING},
}


def to_structural(schema: Schema, definitions: Schema) -> Schema:
    """Convert a JSON Schema to a structural schema, which has neither references nor unions of types."""
    if "$ref" in schema:
        own_keywords = {key: value for key, value in schema.items() if key != "$ref"}
        return to_structural(definitions[schema["$ref"].rpartition("/")[2]] | own_keywords, definitions)
    if "anyOf" in schema:
        options = [to_structural(option, definitions) for option in schema["anyOf"] if option.get("type") != "null"]
        types = {option.get("type") for option in options}
        if len(options) == 1:
            result = options[0]
        elif types == {"integer", "string"}:
            result = {"x-kubernetes-int-or-string": True}
        else:
            result = {"type": "string"} if types == {"string"} else dict(KEEP_UNKNOWN)
        if len(options) < len(schema["anyOf"]):
            result["nullable"] = True
    else:
        result = {key: schema[key] for key in COPIED_KEYWORDS if key in schema}
        if "properties" in schema:
            result |= KEEP_UNKNOWN
            result["properties"] = {
                key: to_structural(value, definitions)
                for key, value in schema["properties"].items()
                if key not in schema.get("omittedKeys", ())
            }
        for key in ("items", "additionalProperties"):
            if isinstance(schema.get(key), dict):
                result[key] = to_structural(schema[key], definitions)
    if "description" in schema:
        result["description"] = " ".join(schema["description"].split())
    return result


def _spec_schema(model: type[BaseModel]) -> Schema:
    schema = model.model_json_schema()
    return to_structural(schema, schema.get("$defs", {}))


def _column(name: str, path: str, **options: Any) -> Schema:
    return {"name": name, "type": "string", "jsonPath": path, **options}


def _condition_column(name: str, condition: str, key: str, **options: Any) -> Schema:
    return _column(name, f'.status.conditions[?(@.type=="{condition}")].{key}', **options)


def _definition(kind: str, scope: str, column: Schema, root: Schema, spec: Schema, status: Schema) -> Schema:
    columns = [
        column,
        _condition_column("Ready", "Ready", "status"),
        _condition_column("Reason", "Ready", "reason"),
        *([_column("Scaling", ".status.scaling.state")] if "scaling" in status else []),
        _condition_column("Message", "Ready", "message", priority=1),
        _column("Age", ".metadata.creationTimestamp", type="date"),
    ]
    status_schema = {"type": "object", "description": "The state that the controller reports.", "properties": status}
    schema = {
        "type": "object",
        "description": spec["description"],
        **root,
        "properties": {"spec": spec, "status": status_schema},
    }
    version = {
        "name": "v1alpha1",
        "served": True,
        "storage": True,
        "subresources": {"status": {}},
        "additionalPrinterColumns": columns,
        "schema": {"openAPIV3Schema": schema},
    }
    plural = f"{kind.lower()}s"
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.meshq.io", "labels": {"app.kubernetes.io/part-of": "meshq"}},
        "spec": {
            "group": "meshq.io",
            "scope": scope,
            "names": {"kind": kind, "plural": plural, "singular": kind.lower(), "categories": ["meshq"]},
            "versions": [version],
        },
    }


def render_crds() -> dict[str, str]:
    """Return the text of each file in the chart's `crds` directory, by file name."""
    accepted = "`Accepted`: the namespace owns the name, and the spec is valid. `Ready`: the spec is in effect."
    service = _definition(
        "MeshService",
        "Namespaced",
        _condition_column("Accepted", "Accepted", "status"),
        KEEP_UNKNOWN,
        _spec_schema(MeshServiceSpec) | {"nullable": True},  # server-side apply turns an emptied map into null
        {"conditions": CONDITIONS | {"description": accepted}, "scaling": SCALING},
    )
    claim_spec = _spec_schema(MeshServiceClaimSpec)
    claim_spec["properties"]["namespace"]["x-kubernetes-validations"] = [
        {"rule": "self == oldSelf", "message": "cannot be changed: delete the claim and create a new one"}
    ]
    secret = {"type": "object", "description": "The Secret that the controller created."}
    claim = _definition(
        "MeshServiceClaim",
        "Cluster",
        _column("Owner", ".spec.namespace"),
        {"required": ["spec"]},
        claim_spec,
        {
            "conditions": CONDITIONS | {"description": "`Ready`: the service's users and Secret exist."},
            "acceptedAccess": STRING | {"description": "The last accepted `access` block of the MeshService, as JSON."},
            "secret": secret | {"properties": {"uid": STRING, "creationTimestamp": TIME}},
        },
    )
    return {
        f"{crd['spec']['names']['plural']}.yaml": HEADER + as_yaml(crd).replace(" \n", "\n") for crd in (service, claim)
    }


if __name__ == "__main__":
    for file_name, text in render_crds().items():
        (CHART_DIR / "crds" / file_name).write_text(text, "utf-8")
