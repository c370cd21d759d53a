# Argo Rollouts releases `orders` as a canary, with its Gateway API plugin. See docs/mesh/flagger-and-argo.md.
apiVersion: argoproj.io/v1alpha1
kind: AnalysisTemplate
metadata: {name: meshq-success-rate, namespace: shop}
spec:
  args: [{name: namespace}, {name: hash}]
  metrics:
    - name: success-rate
      initialDelay: 1m
      interval: 1m
      failureLimit: 2
      successCondition: len(result) > 0 && result[0] >= 99
      provider:
        prometheus:
          address: http://prometheus.monitoring:9090
          # In percent. A pod's name contains the hash of its release.
          query: |
            100 * (
              sum(rate(meshq_inbound_requests_total{namespace="{{args.namespace}}", pod=~".+-{{args.hash}}-[^-]+", code=~"[1-4].."}[1m]))
              or vector(0)
            ) / sum(rate(meshq_inbound_requests_total{namespace="{{args.namespace}}", pod=~".+-{{args.hash}}-[^-]+"}[1m]))
---
apiVersion: argoproj.io/v1alpha1
kind: Rollout
metadata: {name: orders, namespace: shop}
spec:
  replicas: 3
  selector: {matchLabels: {app: orders}}
  template:
    metadata: {labels: {app: orders}}
    spec:
      containers:
        - {name: app, image: "orders:1.4.2", ports: [{name: http, containerPort: 8080}]}
  strategy:
    canary:
      stableService: orders
      canaryService: orders-canary
      trafficRouting:
        plugins:
          argoproj-labs/gatewayAPI: {httpRoute: orders, namespace: shop}
      steps:
        - setWeight: 10
        - pause: {duration: 5m}
        - setWeight: 50
        - pause: {duration: 5m}
      analysis:
        startingStep: 1
        templates: [{templateName: meshq-success-rate}]
        args:
          - {name: namespace, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
          - {name: hash, valueFrom: {podTemplateHashValue: Latest}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: orders, namespace: shop}
spec:
  parentRefs: [{group: "", kind: Service, name: orders}]
  rules:
    - backendRefs:
        - {name: orders, port: 80, weight: 100}
        - {name: orders-canary, port: 80, weight: 0}
---
apiVersion: v1
kind: Service
metadata: {name: orders, namespace: shop}
spec: {selector: {app: orders}, ports: [{port: 80, targetPort: http}]}
---
apiVersion: v1
kind: Service
metadata: {name: orders-canary, namespace: shop}
spec: {selector: {app: orders}, ports: [{port: 80, targetPort: http}]}
