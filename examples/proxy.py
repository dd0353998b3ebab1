"""Runs nginx on loopback with the configuration in deploy/nginx.conf."""

from __future__ import annotations

import atexit
import re
import socket
import subprocess
import time
import urllib.parse
from pathlib import Path

_ROOT = Path(__file__).resolve().parents[1]
_NGINX = _ROOT / "bin" / "tools" / "nginx"  # installed by make
_TEMP_PATHS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")


def reserve_address() -> str:
    """Return a loopback host:port for a server that cannot choose its own port.

    The port stays bound until the program exits, so that Linux does not assign it to another socket.
    A server can still listen on it with SO_REUSEADDR.
    """
    holder = socket.socket()
    atexit.register(holder.close)
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return f"127.0.0.1:{holder.getsockname()[1]}"


def accepts_connections(address: str) -> bool:
    host, _, port = address.partition(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


def site_config(model: str, nodes: list[str], engines: list[str], token: str = "", certs: Path | None = None) -> str:
    """Return deploy/nginx.conf with its placeholders filled in.

    Args:
        model: The name to look up.
        nodes: The host:port of each node's router API.
        engines: The host:port of each fallback engine.
        token: The tenant's token, if the nodes need one.
        certs: The directory with the proxy's certificate. Without it, nodes must be plain HTTP ports.
    """
    site = (_ROOT / "deploy" / "nginx.conf").read_text()
    for port, addresses in ((7447, nodes), (8000, engines)):
        site = re.sub(rf"(\s+server 10\S+:{port};)+", "".join(f"\nserver {each};" for each in addresses), site)

    if certs is None:
        site = re.sub(r"proxy_ssl_.*", "", site).replace("https://kvtier_nodes", "http://kvtier_nodes")
    else:
        site = site.replace("/etc/kvtier", str(certs))
    if token:
        site = site.replace("# proxy_set_header Authorization", "proxy_set_header Authorization")
    return site.replace("TOKEN", token).replace("MODEL", urllib.parse.quote(model))


class Proxy:
    """An nginx process that keeps its files in directory."""

    def __init__(self, directory: Path, site: str) -> None:
        address = reserve_address()
        self.url = f"http://{address}"
        self.access_log = directory / "kvtier.log"

        site = site.replace("listen 8080", f"listen {address}").replace("/var/log/nginx", str(directory))
        temp_paths = "".join(f"{name}_temp_path {name}; " for name in _TEMP_PATHS)
        main = "daemon off; master_process off; pid nginx.pid; error_log error.log; events {}"
        (directory / "nginx.conf").write_text(f"{main}\nhttp {{ {temp_paths}\n{site}}}\n")
        self._process = subprocess.Popen([_NGINX, "-p", directory, "-c", "nginx.conf"])

        deadline = time.monotonic() + 60
        while not accepts_connections(address):
            if self._process.poll() is not None or time.monotonic() > deadline:
                self.close()
                raise RuntimeError("nginx did not start")
            time.sleep(0.02)

    def close(self) -> None:
        self._process.kill()
        self._process.wait()
