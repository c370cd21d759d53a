apiVersion: v2
name: meshq
description: A message-queue service mesh - control API, autoscaling service and sidecar injection webhook
type: application
# `make docs` copies both versions from meshq/__init__.py.
version: 0.1.0
appVersion: 0.1.0
kubeVersion: ">=1.27.0-0"
