"""Delivers messages from the broker to the local app.

For jobs, events and callbacks, start with `delivery.consume` and `stacks`. For request-reply calls, start with
`calls.call_receiver`.
"""
