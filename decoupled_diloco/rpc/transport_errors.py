"""Explains failures that come from gRPC's transport or from a proxy, not from the peer."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from decoupled_diloco.errors import Reason

DEAD_CONNECTION: Final = "dead_connection"
"""The detail ``cause`` of an error whose connection no longer answers pings or packets."""
NO_TUNNEL: Final = "no_tunnel"
"""The detail ``cause`` of an error in which an outbound HTTP proxy has refused the connection."""

_GUIDE: Final = "see docs/proxies.md"
_SIZE: Final = "client_max_body_size 0"
_HTTP_STATUS: Final = re.compile(r"Received http2 header with status: (\d{3})")
_TUNNEL_STATUS: Final = re.compile(r"HTTP proxy returned response code (\d{3})")
_PING_TIMEOUT: Final = re.compile(r"ping timeout|keepalive (watchdog )?timeout", re.IGNORECASE)
_TCP_TIMEOUT: Final = re.compile(r"(recv|send)msg: ?Connection timed out")
_RESET: Final = re.compile(r"RST_STREAM with error code 2\b")
_FAILED_WRITE: Final = re.compile(r"Internal error from Core|Pending writes failed")

_BY_HTTP_STATUS: Final = {
    "404": "it has no route for gRPC calls",
    "408": "it gave up on a silent request; raise its timeouts (nginx: client_body_timeout)",
    "413": f"it limits the size of requests; lift that limit (nginx: {_SIZE})",
    "502": "it cannot reach the synchronizer",
    "503": "it cannot reach the synchronizer",
    "504": "it gave up on the synchronizer; check that it runs, and raise the proxy's timeouts "
    "(nginx: grpc_read_timeout)",
}
_BY_TUNNEL_STATUS: Final = {
    "403": "it forbids this host or port; many proxies allow only port 443",
    "407": "it needs a password; set https_proxy=http://USER:PASSWORD@HOST:PORT",
}


class Explanation(NamedTuple):
    """The cause of a transport failure.

    Attributes:
        cause: a short code.
        message: the cause and its remedy.
        reason: replaces the reason that the gRPC status implies; None keeps it.
    """

    cause: str
    message: str
    reason: Reason | None = None


def explain_transport_error(text: str) -> Explanation | None:
    """Returns the cause behind gRPC's error text, or None if the text is not recognized."""
    if found := _HTTP_STATUS.search(text):
        why = _BY_HTTP_STATUS.get(found[1], "its log gives the reason")
        message = f"a proxy answered with HTTP status {found[1]}: {why}; {_GUIDE}"
        return Explanation("proxy", message, Reason.OVERSIZED if found[1] == "413" else None)
    if found := _TUNNEL_STATUS.search(text):
        why = _BY_TUNNEL_STATUS.get(found[1], "check that it reaches the synchronizer")
        message = f"this site's HTTP proxy refused the tunnel with status {found[1]}: {why}"
        return Explanation(NO_TUNNEL, f"{message}; {_GUIDE}")
    if "http1.x server" in text:
        return Explanation(
            "proxy",
            "the server answers in HTTP/1; give the synchronizer's gRPC port rather than its "
            f"status page, or enable HTTP/2 in the proxy and use TLS if it does; {_GUIDE}",
        )
    if _RESET.search(text):
        return Explanation(
            "reset",
            "the stream was reset, as a proxy does if it limits the size or idle time of streams "
            f"(nginx: {_SIZE}, grpc_read_timeout); {_GUIDE}",
        )
    if _PING_TIMEOUT.search(text):
        message = "the connection is dead: the peer did not answer a keepalive ping"
        return Explanation(DEAD_CONNECTION, message, Reason.UNAVAILABLE)
    if _TCP_TIMEOUT.search(text):
        message = "the connection is dead: the peer no longer acknowledges packets"
        return Explanation(DEAD_CONNECTION, message, Reason.UNAVAILABLE)
    # This is checked last, because a failed write may quote one of the causes above.
    if _FAILED_WRITE.search(text):
        return Explanation(
            "reset",
            "the stream broke while sending: the peer went away, or a proxy limits the size of "
            f"requests (nginx: {_SIZE})",
        )
    return None
