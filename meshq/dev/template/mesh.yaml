# `meshq dev` runs these apps, each with its own sidecar.
apps:
  - service: orders
    version: 1.0.0
    command: python3 orders.py

  - service: inventory
    version: 1.0.0
    command: python3 inventory.py
