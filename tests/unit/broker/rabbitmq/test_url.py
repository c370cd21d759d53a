"""Tests AMQP URL parsing and connection error messages."""

import socket
import ssl

import pika.exceptions
import pytest

from meshq.broker.rabbitmq.url import AmqpUrl, describe_connection_error, parse_amqp_url

URL = parse_amqp_url("amqp://orders:s3cret@rabbit-0/shop")


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("amqp://h", AmqpUrl((("h", 5672),), "guest", "guest", "/", False)),
        ("amqps://h/", AmqpUrl((("h", 5671),), "guest", "guest", "/", True)),
        ("amqp://u:p@h1,h2:5673,h3/shop", AmqpUrl((("h1", 5672), ("h2", 5673), ("h3", 5672)), "u", "p", "shop", False)),
        ("amqp://u%40x:p%2F%3A%23@h/a%2Fb", AmqpUrl((("h", 5672),), "u@x", "p/:#", "a/b", False)),
        ("amqp://u:p:q@h", AmqpUrl((("h", 5672),), "u", "p:q", "/", False)),
        ("amqp://u:p@q@h", AmqpUrl((("h", 5672),), "u", "p@q", "/", False)),
        ("amqp://u@[::1]:5673,[fe80::2]", AmqpUrl((("::1", 5673), ("fe80::2", 5672)), "u", "guest", "/", False)),
        ("amqp://h//", AmqpUrl((("h", 5672),), "guest", "guest", "/", False)),
        ("amqp://h/%2F", AmqpUrl((("h", 5672),), "guest", "guest", "/", False)),
    ],
)
def test_valid_amqp_url_is_parsed(text: str, url: AmqpUrl) -> None:
    assert parse_amqp_url(text) == url


@pytest.mark.parametrize(
    "text",
    ["http://h", "h", "", "amqp://", "amqp://u:p@", "amqp://h1,,h2", "amqp://h:0", "amqp://h:65536", "amqp://h:x", "amqp://h:٢",
     "amqp://u:s3c/ret@h", "amqp://u:s3c#ret@h", "amqp://u:s3c?ret@h", "amqp://u:1/s3c@h", "amqp://u:1?s3c@h", "amqp://u:1#s3c@h",
     "amqp://u:s3c@h1,amqp://u:s3c@h2", "amqp://u:s3c@h1:5672/shop,amqp://u:s3c@h2/shop", "amqp://h1;amqp://h2"],
)  # fmt: skip
def test_invalid_amqp_url_error_omits_password(text: str) -> None:
    with pytest.raises(ValueError, match="broker's URL") as error:
        parse_amqp_url(text)
    assert "s3c" not in str(error.value)


@pytest.mark.parametrize(
    ("error", "says"),
    [
        (pika.exceptions.ProbableAuthenticationError("x"), "rejected the user 'orders'"),
        (pika.exceptions.ProbableAccessDeniedError("x"), "may not use virtual host 'shop'"),
        (pika.exceptions.IncompatibleProtocolError("x"), "does not speak AMQP 0-9-1"),
        (pika.exceptions.ConnectionOpenAborted(), "accepts connections, but the AMQP 0-9-1 handshake timed out"),
        (ConnectionRefusedError(), "nothing listens on rabbit-0:5672"),
        (TimeoutError(), "is not responding"),
        (socket.gaierror(-2, "x"), "'rabbit-0' is unknown"),
        (ssl.SSLError(1, "WRONG_VERSION_NUMBER"), "TLS with the broker at rabbit-0:5672 failed"),
        (
            pika.exceptions.ConnectionClosedByBroker(320, "CONNECTION_FORCED - bye"),
            "closed the connection: CONNECTION_FORCED",
        ),
        (pika.exceptions.StreamLostError("x"), "was lost"),
        (OSError("something else"), "rabbit-0:5672: something else"),
        (RuntimeError(), "rabbit-0:5672: RuntimeError"),
    ],
)
def test_connection_error_description_names_cause_and_host(error: Exception, says: str) -> None:
    text = describe_connection_error(error, URL, "rabbit-0", 5672)
    assert says in text
    assert "rabbit-0" in text
    assert "s3cret" not in text


def test_untrusted_certificate_error_names_ca_setting() -> None:
    error = ssl.SSLCertVerificationError(1, "x")
    error.verify_message = "self-signed certificate"
    assert "MESHQ_TLS_CA" in describe_connection_error(error, URL, "rabbit-0", 5672)
