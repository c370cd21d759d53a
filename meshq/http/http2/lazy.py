"""Creates a sidecar's HTTP/2 server connections and clients.

The imports are inside the functions because the h2 library takes megabytes of memory, which a sidecar whose app uses
only HTTP/1 can save.
"""

from typing import TYPE_CHECKING

from meshq.http.address import Connect
from meshq.http.connection import ClientContext, ConnectionOwner
from meshq.interfaces import UpgradedConnection

if TYPE_CHECKING:
    from meshq.http.http2.client import Http2Client


def accept_http2(server: ConnectionOwner, context: ClientContext) -> UpgradedConnection:
    """Create the server side of a connection to a sidecar. This is an `Http2Factory`."""
    from meshq.http.http2.connection import Http2Connection

    return Http2Connection(server, context, carries_grpc=True)


def create_http2_client(
    host: str,
    port: int,
    *,
    max_response: int,
    max_header: int,
    idle_timeout: float | None = None,
    connect: Connect | None = None,
) -> Http2Client:
    from meshq.http.http2.client import Http2Client

    return Http2Client(
        host, port, max_response=max_response, max_header=max_header, idle_timeout=idle_timeout, connect=connect
    )
