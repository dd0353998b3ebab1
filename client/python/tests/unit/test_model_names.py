"""Tests what the node's commands say and do about models at KServe's path, and about private engines."""

from __future__ import annotations

import dataclasses
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import LAYOUT, chain, eventually, local_client, token_counts, write
from launcher import BINARY, SUPPORT, Node, Nodes

import kvtier
from kvtier._integration.checkpoint import model_aliases, model_name

PATH = "/mnt/models"
HASHES = chain(1, 4)


def register(client: kvtier.Client, served_name: str, path: str = PATH) -> kvtier.Namespace:
    model = model_name(path, served_name)
    return client.register(dataclasses.replace(LAYOUT, model=model, aliases=model_aliases(model, served_name)))


def purge(node: Node, model: str) -> None:
    subprocess.run([BINARY, "purge", "--model", model, "--yes", "--socket", node.socket], check=True, timeout=120)


def hits(client: kvtier.Client, ns: kvtier.Namespace) -> int:
    with client.fetch(ns, HASHES, timeout=20) as lease:
        return lease.usable_blocks


def test_models_at_one_path_are_told_apart(nodes: Nodes) -> None:
    node = nodes(http_listen="127.0.0.1:0")
    with local_client(node) as client, local_client(node) as second:
        chat, code, other = register(client, "chat"), register(second, "code"), register(client, "other", "/other")
        for engine, ns in ((client, chat), (second, code), (client, other)):
            write(engine, ns, HASHES)
        assert "different layouts" not in node.status()

        purge(node, "code")
        assert [hits(client, chat), hits(second, code), hits(client, other)] == [4, 0, 4]
        assert [token_counts(node, f"{PATH}#{name}")[0] for name in ("chat", "code")] == [64, 0]

        # These names displace the path from the model's recorded aliases.
        client.register(dataclasses.replace(chat.layout, aliases=tuple("abcdefghijklmnop")))
        write(second, code, HASHES)
        purge(node, PATH)
        assert [hits(client, chat), hits(second, code), hits(client, other)] == [0, 0, 4]


@pytest.mark.e2e
def test_purge_covers_models_that_are_only_in_the_bucket(nodes: Nodes, tmp_path: Path) -> None:
    def stored() -> set[str]:
        packs = [directory for directory, _, files in os.walk(tmp_path / "packs") if files]
        return {name for name, ns in namespaces.items() if any(ns.id.hex() in pack for pack in packs)}

    node = nodes(
        object_store=tmp_path.as_uri(), object_store_size="1GiB", object_store_upload="written", object_store_poll="1s"
    )
    with local_client(node) as client:
        paths = {"chat": PATH, "code": PATH, "math": PATH, "other": "/other"}
        namespaces = {name: register(client, name, path) for name, path in paths.items()}
        for ns in namespaces.values():
            write(client, ns, HASHES)
    eventually("the uploads", lambda: stored() == set(paths))
    node.stop()
    node.start()  # without a disk, it forgets the models

    purge(node, f"{PATH}#math")
    assert stored() == {"chat", "code", "other"}
    purge(node, PATH)
    assert stored() == {"other"}

    with local_client(node) as client:
        chat = register(client, "chat")
        assert hits(client, chat) == 0
        write(client, chat, HASHES)
    eventually("a new upload", lambda: "chat" in stored())
    node.stop()
    node.start()
    with local_client(node) as client:
        eventually("a hit in the bucket", lambda: hits(client, register(client, "chat")) == 4)


def test_adapters_use_the_served_name() -> None:
    calls = [f"vllm_connector {PATH}", f"lmcache {PATH} {PATH}#m"]
    output = subprocess.check_output([sys.executable, SUPPORT / "layouts_child.py", *calls], timeout=120)
    layouts = json.loads(output)
    assert [(layouts[call]["model"], layouts[call]["aliases"][0]) for call in calls] == [(f"{PATH}#m", PATH)] * 2


def test_status_says_why_an_engine_is_private(nodes: Nodes) -> None:
    node = nodes()
    with local_client(node) as client:
        register(client, "chat")
        client.declare_private_hashes("a\nreason" + "x" * 1000)
        warning = f'its cache of model "{PATH}#chat" private, and shares no pages: "a\\nreason{"x" * 504}"'
        eventually("the warning", lambda: warning in node.status())

        client.declare_private_hashes()
        eventually("the warning to end", lambda: "shares no pages" not in node.status())
