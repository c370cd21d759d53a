# yaml-language-server: $schema=../../docs/reference/schemas/mesh.schema.json
# The mesh of `make demo`. Every service runs the same app, and demo.py sends the calls.
mesh: demo

apps:
  - service: shop          # demo.py calls through this app's sidecar
    version: 1.0.0
    port: 0

  - service: orders
    version: 1.0.0
    command: python3 app.py

  - service: ocr
    version: 1.4.2
    command: python3 app.py
  - service: ocr
    version: 1.4.3
    command: python3 app.py
    env: {STATUS: 500}     # the bad release

  - service: images
    version: 1.0.0
    command: python3 app.py
    sidecar: {appConcurrency: 4}
    scale: {min: 1, max: 5, wait: 1s, stabilization: 30s}

  - service: reports
    version: 1.0.0
    command: python3 app.py
    scale: {min: 0, max: 1, idle: 20s}
