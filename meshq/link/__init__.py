"""The link: a single connection between an SDK and its sidecar that multiplexes requests in both directions."""
