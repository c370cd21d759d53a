"""Serves request-reply calls: start with `receiver`. Both ends of their protocol are in `meshq.messaging.calls`."""
