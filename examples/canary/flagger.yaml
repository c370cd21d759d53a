# Flagger releases the Deployment `orders` as a canary. See docs/mesh/flagger-and-argo.md.
apiVersion: flagger.app/v1beta1
kind: MetricTemplate
metadata: {name: meshq-success-rate, namespace: shop}
spec:
  provider: {type: prometheus, address: "http://prometheus.monitoring:9090"}
  # In percent. The pattern excludes the primary's pods, whose names have one more part.
  query: |
    100 * (
      sum(rate(meshq_inbound_requests_total{namespace="{{ namespace }}", pod=~"{{ target }}-[^-]+-[^-]+", code=~"[1-4].."}[{{ interval }}]))
      or vector(0)
    ) / sum(rate(meshq_inbound_requests_total{namespace="{{ namespace }}", pod=~"{{ target }}-[^-]+-[^-]+"}[{{ interval }}]))
---
apiVersion: flagger.app/v1beta1
kind: Canary
metadata: {name: orders, namespace: shop}
spec:
  provider: gatewayapi:v1
  targetRef: {apiVersion: apps/v1, kind: Deployment, name: orders}
  service:
    port: 80
    targetPort: 8080
    gatewayRefs: [{group: core, kind: Service, name: orders}]
  analysis:
    interval: 1m
    threshold: 3
    stepWeights: [10, 50]
    metrics:
      - name: success-rate
        templateRef: {name: meshq-success-rate}
        thresholdRange: {min: 99}
        interval: 1m
