# yaml-language-server: $schema=../../docs/schemas/mesh.schema.json
# A small shop, each app with a sidecar of its own:   meshq dev mesh.yaml
#
#   shopper --> storefront --> billing (2 replicas)
#      |        ^    '-------> orders 2  (or as a route policy says)
#      |        '.............   its event orders.placed
#      |---------------------> orders 1
#      '---------------------> orders 2
#
# No app knows where another one runs, how many of it there are, or that there is a mesh. Each finds its port in $PORT, and the
# others in $ORDERS_URL, $BILLING_URL and so on.
# The sidecars listen on 3600, 3610, 3620, ... in the order of this file, replicas counted.
mesh: shop
broker: embedded          # queues in .meshq/, for one machine. A real one: amqp://user:password@host/shop
registry: embedded        # a real one: redis://host

apps:
  - service: storefront   # sidecar on 3600
    version: 1.0.0
    command: python3 storefront.py
    health: /healthz      # the app gets calls while this answers 2xx; without it, while its port accepts connections
    # The app calls http://localhost:8081/charges, its address for billing as long as it exists. Now the sidecar listens
    # there, and major version 1 of billing answers. All apps here share one localhost, so each such port is used once.
    intercept: {8081: billing@1}
    # Both versions of orders publish an event for each order; the mesh posts it here. One that the app fails at comes again.
    subscribe: [{event: orders.placed, path: /on/placed}]

  # Two versions of one service, in two languages, side by side. They have a queue each (orders.v1, orders.v2). A caller
  # asks for one (orders@1, $ORDERS_V2_URL), or names none and follows the route policy.
  - service: orders       # sidecar on 3610
    version: 1.4.2
    command: python3 orders.py
    health: /healthz
  - service: orders       # sidecar on 3620
    version: 2.0.0
    command: node orders.mjs
    health: /healthz

  - service: billing      # sidecars on 3630 and 3640
    version: 1.1.0
    command: node billing.mjs
    health: /healthz
    replicas: 2           # both take from one queue, so a call goes to the one that is free

  - service: shopper      # sidecar on 3650
    version: 1.0.0
    command: python3 shopper.py
    port: 0               # it serves nothing and only calls others
    intercept: {8090: storefront}
    env: {RATE: 8}        # calls a second
