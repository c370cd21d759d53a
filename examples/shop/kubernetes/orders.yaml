---
# Two major versions of orders run side by side. The weights split the calls that do not select a version.
apiVersion: meshq.io/v1alpha1
kind: MeshService
metadata:
  name: orders
spec:
  access: {publishes: [orders.placed]}
  route:
    weights: {"1": 100, "2": 0}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders-v1
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: orders, track: v1}
  template:
    metadata:
      labels: {app.kubernetes.io/name: orders, track: v1, app.kubernetes.io/version: 1.4.2}
      annotations:
        meshq.io/service: orders
        meshq.io/app-port: "8080" # lets the sidecar reach an app that listens only on loopback
        meshq.io/app-health: /healthz
    spec:
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: app
          image: meshq-shop:demo
          command: [python3, orders.py]
          env:
            - {name: PORT, value: "8080"}
            - {name: MESHQ_URL, value: "http://localhost:3600"}
          ports:
            - {name: http, containerPort: 8080}
          resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders-v2
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: orders, track: v2}
  template:
    metadata:
      labels: {app.kubernetes.io/name: orders, track: v2, app.kubernetes.io/version: 2.0.0}
      annotations:
        meshq.io/service: orders
        meshq.io/app-port: "8080" # lets the sidecar reach an app that listens only on loopback
        meshq.io/app-health: /healthz
    spec:
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: app
          image: meshq-shop:demo
          command: [node, orders.mjs]
          env:
            - {name: PORT, value: "8080"}
            - {name: MESHQ_URL, value: "http://localhost:3600"}
          ports:
            - {name: http, containerPort: 8080}
          resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
