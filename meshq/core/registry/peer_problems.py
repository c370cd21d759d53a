"""Why calls to a service with `peerToPeer` cross the broker. Sidecars include these in their load reports."""

from enum import StrEnum


class PeerProblem(StrEnum):
    """A reason for which a sidecar cannot accept or open peer connections."""

    UNSUPPORTED = "unsupported"  # its TLS library lacks pre-shared keys
    PORT_UNAVAILABLE = "port-unavailable"  # the instance cannot listen on MESHQ_PEER_PORT
    NOT_INVITED = "not-invited"  # the instance has not responded to the caller's request
    UNREACHABLE = "unreachable"  # the TCP or TLS handshake has failed
    CONNECTION_LIMIT = "connection-limit"
