# An ordinary Deployment, for docs/getting-started/quickstart-kubernetes.md. meshq takes the service's name and version
# from the labels. `meshq inject greeter.yaml` prints it with the sidecar that the webhook adds.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: greeter
spec:
  selector:
    matchLabels: {app: greeter}
  template:
    metadata:
      labels: {app: greeter, version: 1.0.0}
    spec:
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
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
