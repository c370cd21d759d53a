"""Both ends of a request-reply call: start with `client` and `holder`. docs/internals/calls.md describes the protocol."""
