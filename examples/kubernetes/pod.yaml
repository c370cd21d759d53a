# An app with its sidecar: the output of `meshq inject`. `meshq uninject pod.yaml` prints the original manifest.
# It needs a Secret named meshq-greeter with the broker and Redis URLs; see docs/how-to/inject-sidecars.md.
#
# The app serves calls on port 8000, and also calls a service through a plain localhost URL.
apiVersion: v1
kind: Pod
metadata:
  name: greeter
  labels:
    app: greeter
    version: 1.0.0
    meshq.io/service: greeter
  annotations:
    meshq.io/injected: "0.1.0"
spec:
  terminationGracePeriodSeconds: 30
  automountServiceAccountToken: false  # neither container uses the Kubernetes API
  securityContext:
    runAsNonRoot: true
    seccompProfile: {type: RuntimeDefault}
  initContainers:
    - name: meshq
      image: meshq-sidecar:0.1.0
      restartPolicy: Always
      env:
        - name: MESHQ_SERVICE
          value: greeter
        - name: MESHQ_SERVICE_VERSION
          value: "1.0.0"
        - name: MESHQ_APP_PORT
          value: "8000"
        - name: MESHQ_DRAIN_TIMEOUT
          value: 25s
        - name: MESHQ_INSTANCE
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: MESHQ_CONFIG
          value: /etc/meshq/sidecar.yaml
        - name: XDG_CACHE_HOME
          value: /var/cache/meshq
      ports:
        - name: meshq-admin
          containerPort: 3601
      startupProbe:
        httpGet:
          path: /startupz
          port: meshq-admin
        periodSeconds: 1
        failureThreshold: 120
      livenessProbe:
        httpGet:
          path: /livez
          port: meshq-admin
        periodSeconds: 10
      readinessProbe:
        httpGet:
          path: /readyz/pod
          port: meshq-admin
        periodSeconds: 5
      lifecycle:
        preStop:
          exec:
            command:
              - sh
              - -c
              - kill -USR1 1
      securityContext:
        runAsNonRoot: true
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities:
          drop:
            - ALL
        seccompProfile:
          type: RuntimeDefault
      resources:
        requests:
          cpu: 50m
          memory: 64Mi
        limits:
          memory: 256Mi
      volumeMounts:
        - name: meshq-settings
          mountPath: /etc/meshq
          readOnly: true
        - name: meshq-cache
          mountPath: /var/cache/meshq
  containers:
    - name: app
      image: python:3.13-slim@sha256:e48f59cdba69a3cbd9ed2cf0f348d90d45a8d350d98134cf1070bc106ee9ed90
      command: ["python3", "-u", "-c"]
      args:
        - |
          # GET /hello?name=Ann responds directly; GET /ask/<name> calls the service `greeter` through the mesh.
          from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
          from urllib.request import urlopen

          class App(BaseHTTPRequestHandler):
              def do_GET(self):
                  if self.path.startswith("/ask/"):
                      name = self.path.removeprefix("/ask/")
                      body = urlopen(f"http://localhost:3600/v1/call/greeter@1/hello?name={name}", timeout=30).read()
                  else:
                      body = f"hello from {self.headers.get('Meshq-Topic', 'nobody')}\n".encode()
                  self.send_response(200)
                  self.send_header("Content-Length", str(len(body)))
                  self.end_headers()
                  self.wfile.write(body)

          ThreadingHTTPServer(("127.0.0.1", 8000), App).serve_forever()
      ports:
        - {name: http, containerPort: 8000}
      securityContext:
        runAsUser: 65532
        runAsGroup: 65532
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      resources:
        requests: {cpu: 50m, memory: 64Mi}
        limits: {memory: 128Mi}
      lifecycle:
        preStop:
          httpGet:
            path: /drained?timeout=25s
            port: 3601
  volumes:
    - name: meshq-settings
      secret:
        secretName: meshq-greeter
    - name: meshq-cache
      emptyDir:
        medium: Memory
        sizeLimit: 64Mi
