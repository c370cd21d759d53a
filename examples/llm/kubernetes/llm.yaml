---
# The worker scales with its open streams and its queue, down to zero.
apiVersion: meshq.io/v1alpha1
kind: MeshService
metadata:
  name: llm
spec:
  access: {} # it makes no calls
  route: {allow: [gateway.meshq, meshq-control]}
  scale: {min: 0, max: 3, wait: 2s, idle: 30s, stabilization: 30s} # short periods, for the demo
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: llm
spec:
  # `replicas` is omitted, so that `kubectl apply` does not reset the autoscaler's count.
  selector:
    matchLabels: {app.kubernetes.io/name: llm}
  template:
    metadata:
      labels: {app.kubernetes.io/name: llm, app.kubernetes.io/version: 1.0.0}
      annotations:
        meshq.io/service: llm
        meshq.io/app-port: "8080" # lets the sidecar reach an app that listens only on loopback
        meshq.io/app-max-open: "4" # further prompts wait in the queue
    spec:
      terminationGracePeriodSeconds: 120 # open streams may finish during this time
      securityContext: {runAsNonRoot: true, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: app
          image: meshq-llm:demo
          command: [uvicorn, "worker:app", --port, "8080"]
          ports:
            - {name: http, containerPort: 8080}
          resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}
          securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
