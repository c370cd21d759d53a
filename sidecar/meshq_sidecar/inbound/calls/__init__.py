"""Serves request-reply calls: start with `call_receiver`. Both ends of their protocol are in `meshq.messaging.calls`."""
