---
# Only the storefront and operators may call billing. It scales with its load, down to zero.
apiVersion: meshq.io/v1alpha1
kind: MeshService
metadata:
  name: billing
spec:
  access: {} # it makes no calls
  route: {allow: [storefront, meshq-control]}
  scale: {min: 0, max: 3, idle: 20s, stabilization: 20s} # short periods, for the demo
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: billing
spec:
  # `replicas` is omitted, so that `kubectl apply` does not reset the autoscaler's count.
  selector:
    matchLabels: {app.kubernetes.io/name: billing}
  template:
    metadata:
      labels: {app.kubernetes.io/name: billing, app.kubernetes.io/version: 1.1.0}
      annotations:
        meshq.io/service: billing
        meshq.io/app-port: "8080" # lets the sidecar reach an app that listens only on loopback
        meshq.io/app-health: /healthz
    spec:
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: app
          image: meshq-shop:demo
          command: [node, billing.mjs]
          env:
            - {name: PORT, value: "8080"}
          ports:
            - {name: http, containerPort: 8080}
          resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
