# yaml-language-server: $schema=../../docs/schemas/mesh.schema.json
# The real httpbin behind the mesh, unchanged:   meshq dev mesh.yaml
mesh: httpbin
broker: embedded
registry: embedded

apps:
  - service: httpbin        # sidecar on 3600
    version: 0.10.4
    # Run through the shell, so $PORT is the port that the sidecar calls.
    command: exec gunicorn --bind 127.0.0.1:$PORT --threads 8 --no-control-socket httpbin:app
    health: /status/200
    # Requests to http://localhost:8085 reach httpbin through the mesh.
    intercept: {8085: httpbin}
