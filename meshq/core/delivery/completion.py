"""The rule that decides whether the app has done a message's work."""


def is_completed(status: int | None, *, durable: bool = True) -> bool:
    """Return whether the status shows that the app's handler has run and succeeded.

    Most redirects come from a router or middleware, before the handler has run. The exceptions are 303, which points to
    the result, and 304, which reports that there was nothing to do (RFC 9110 section 15.4). Form handlers commonly use
    302 in place of 303, but so do login pages. So a 302 counts only if a caller is waiting to follow it.

    Args:
        status: The status of the app's response, or None if the app did not send a response to its end.
        durable: Whether the message is a job or an event, as opposed to a request-reply call.
    """
    if status is None:
        return False
    if status == 302:
        return not durable
    return 200 <= status < 300 or status in (303, 304)
