---
# The page. It always has one replica.
apiVersion: meshq.io/v1alpha1
kind: MeshService
metadata:
  name: web
spec:
  access: {} # it makes no calls
  route: {allow: [gateway.meshq, meshq-control]}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 1
  selector:
    matchLabels: {app.kubernetes.io/name: web}
  template:
    metadata:
      labels: {app.kubernetes.io/name: web, app.kubernetes.io/version: 1.0.0}
      annotations:
        meshq.io/service: web
        meshq.io/app-port: "8080" # lets the sidecar reach an app that listens only on loopback
    spec:
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: app
          image: meshq-llm:demo
          command: [uvicorn, "web:app", --port, "8080"]
          ports:
            - {name: http, containerPort: 8080}
          resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
