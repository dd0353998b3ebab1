"""Makes a Linux wheel with the kvtier command from the client's wheel.

Usage: python add_command.py CLIENT_WHEEL GOARCH BINARY NOTICES OUTPUT_DIRECTORY
"""

from __future__ import annotations

import base64
import hashlib
import stat
import sys
import zipfile
from pathlib import Path

# The binary needs glibc's loader, but none of its versioned symbols.
PLATFORMS = {"amd64": "manylinux2014_x86_64", "arm64": "manylinux2014_aarch64"}


def record_line(name: str, data: bytes) -> str:
    digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()
    return f"{name},sha256={digest},{len(data)}\n"


def main(client_wheel: str, arch: str, binary: str, notices: str, output: str) -> None:
    release = Path(client_wheel).name.removesuffix("-py3-none-any.whl")
    tag = f"py3-none-{PLATFORMS[arch]}"
    info, command = f"{release}.dist-info", f"{release}.data/scripts/kvtier"

    # Installers put the files under "scripts" on the PATH, so no Python process wraps the command.
    files = {command: Path(binary).read_bytes()}
    with zipfile.ZipFile(client_wheel) as client:
        files |= {name: client.read(name) for name in client.namelist() if name != f"{info}/RECORD"}
    files[f"{info}/licenses/THIRD_PARTY_NOTICES"] = Path(notices).read_bytes()
    files[f"{info}/WHEEL"] = files[f"{info}/WHEEL"].replace(b"py3-none-any", tag.encode())
    record = "".join(record_line(name, data) for name, data in files.items())
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()

    path = Path(output, f"{release}-{tag}.whl")
    with zipfile.ZipFile(path, "w") as wheel:
        for name, data in files.items():
            entry = zipfile.ZipInfo(name)  # with a fixed date, for a reproducible file
            entry.external_attr = (stat.S_IFREG | (0o755 if name == command else 0o644)) << 16
            wheel.writestr(entry, data, zipfile.ZIP_DEFLATED)
    print(path)


if __name__ == "__main__":
    main(*sys.argv[1:])
