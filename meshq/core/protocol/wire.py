"""What the broker's wire format shares with the SDK, which must not import the records or their codec."""

MAX_HTTP_HEADERS = 512
MAX_ORDERING_KEY_LENGTH = 200


class DecodeError(ValueError):
    """The data is not valid in its wire format. The message gives the position and the reason."""
