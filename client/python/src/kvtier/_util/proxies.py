"""HTTP requests that use the environment's proxy for other machines, but never for this one.

urllib would send a loopback request to http_proxy too, with its API key and its prompt.
"""

from __future__ import annotations

import functools
import ipaddress
import socket
import urllib.parse
import urllib.request
from typing import Any


def open_url(request: urllib.request.Request | str, timeout: float) -> Any:
    """Like urllib.request.urlopen, whose errors it raises. timeout is in seconds. The caller closes the response."""
    return urllib.request.build_opener(_RemoteProxyHandler).open(request, timeout=timeout)


def proxy_for(url: str) -> str | None:
    """Return the host and port of the proxy that open_url uses, if any. Raises ValueError for a malformed URL."""
    parts = urllib.parse.urlsplit(url)
    proxy = urllib.request.getproxies().get(parts.scheme)
    if not proxy or urllib.request.proxy_bypass(parts.netloc) or _is_loopback(parts.hostname or ""):
        return None

    # Callers print the result, so leave out the password.
    return proxy.split("://", 1)[-1].rpartition("@")[2].rstrip("/")


class _RemoteProxyHandler(urllib.request.ProxyHandler):
    """Decides for each request, because a redirect may lead to another host."""

    def proxy_open(self, req: urllib.request.Request, proxy: str, type: str) -> Any:
        if proxy_for(req.full_url) is None:
            return None
        return super().proxy_open(req, proxy, type)


@functools.lru_cache
def _is_loopback(host: str) -> bool:
    """Return whether a connection to host stays on this machine. Engines print 0.0.0.0 as their address."""
    if host.rstrip(".").rpartition(".")[2] == "localhost":
        return True
    try:
        resolved = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return False  # the proxy may know the name

    addresses = [ipaddress.ip_address(str(address[0]).removeprefix("::ffff:")) for *_, address in resolved]
    return any(address.is_loopback or address.is_unspecified for address in addresses)
