# yaml-language-server: $schema=../../docs/schemas/mesh.schema.json
# The shop with its Python apps rewritten for the SDK, and its Node apps unchanged:   meshq dev mesh.yaml
#
#   shopper (SDK) --> storefront (SDK) --> billing (plain, 2 replicas)
#      |                ^         '------> orders 1 (SDK)
#      |                '..................'   its event orders.placed
#      '------------------------> orders 1 (SDK) and 2 (plain)
mesh: shop
broker: embedded
registry: embedded

apps:
  # An SDK app opens its own connection to the sidecar, so it needs no port, health path or event paths here. Its
  # subscriptions are declared in its code.
  - service: storefront   # sidecar on 3600
    version: 1.0.0
    command: python3 storefront.py

  - service: orders       # sidecar on 3610
    version: 1.4.2
    command: python3 orders.py

  - service: orders       # sidecar on 3620
    version: 2.0.0
    command: node orders.mjs
    directory: ../shop
    health: /healthz

  - service: billing      # sidecars on 3630 and 3640
    version: 1.1.0
    command: node billing.mjs
    directory: ../shop
    health: /healthz
    replicas: 2

  - service: shopper      # sidecar on 3650
    version: 1.0.0
    command: python3 shopper.py
    port: 0               # a client: it serves no requests
