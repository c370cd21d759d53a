"""Schema of the gateway configuration file: listeners and routes. See docs/reference/gateway-yaml.md for the keys.

The keys follow the Kubernetes Gateway API (HTTPRoute v1), so its documentation applies and its objects translate into
this model. A backend is a mesh address. `mode`, `maxBody`, `access` and the top-level keys are meshq extensions.
"""
