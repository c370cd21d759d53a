"""Both ends of a request-reply call: start with `caller` and `holder`. docs/internals/calls.md describes the protocol."""
