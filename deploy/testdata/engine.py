#!/usr/bin/python3
"""Stands in for the vllm command: it caches prompts with kvtier's client, and generates nothing.

vllm serve MODEL ...  answer /health and /v1/completions on port 8000
vllm read PROMPT      print how many tokens are cached
vllm complete PROMPT  do the same, and store the prompt
vllm hang             fill the RAM tier, and stop with its memory mapped
"""

import contextlib
import hashlib
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import numpy as np

import kvtier
from kvtier._integration.sessions import SessionParams, SessionTracker
from kvtier._integration.settings import CommonSettings, Options
from kvtier.hashing import hash_tokens
from kvtier.types import EngineInstance

BLOCK_TOKENS = 16
PAGE_BYTES = 256 << 10
TIMEOUT = 60.0

# Like the adapters, take the URL and the TLS settings from the environment.
model = sys.argv[2] if sys.argv[1] == "serve" else "stand-in"
options = Options({"stall_timeout": TIMEOUT}, "the stand-in")
settings = CommonSettings.parse(options)
url = options.engine_url()
options.reject_unknown()
client = settings.connect("stand-in", instance=EngineInstance(os.uname().nodename, model, url) if url else None)
client.wait_ready(TIMEOUT)
namespace = client.register(
    kvtier.Layout(
        model=model,
        kv_dtype="uint8",
        attention="mha",
        layers=1,
        engine_layout="stand-in/1",
        hash_algorithm="vllm/sha256_cbor",
        block_tokens=BLOCK_TOKENS,
        parts=(kvtier.Part("kv", PAGE_BYTES),),
    )
)


def page_of(block_hash: bytes) -> np.ndarray:
    return np.frombuffer(hashlib.sha256(block_hash).digest() * (PAGE_BYTES // 32), np.uint8)


def read(prompt: bytes) -> int:
    """Verify the cached prefix, and return its length. A token is a byte."""
    hashes = hash_tokens(list(prompt), BLOCK_TOKENS)
    with client.fetch(namespace, hashes, timeout=TIMEOUT / 2) as lease:
        cached = lease.usable_blocks
        for row in range(cached):
            assert np.array_equal(lease.page(row), page_of(hashes[row])), f"block {row} is wrong"
    return cached * BLOCK_TOKENS


def complete(prompt: bytes) -> int:
    cached = read(prompt)
    hashes = hash_tokens(list(prompt), BLOCK_TOKENS)
    client.write(namespace, hashes, lambda block, part, page: page_of(hashes[block]))
    return cached


def wait_until(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 2 * TIMEOUT
    while True:
        with contextlib.suppress(kvtier.NotFoundError, kvtier.UnavailableError):
            if condition():
                return
        if time.monotonic() > deadline:
            raise TimeoutError
        time.sleep(0.2)


def reply_across_migration(session: str, prompt: bytes, reply_tokens: int) -> None:
    """Append the prompt to a session with the adapters' tracker, and a reply once the session has moved away."""
    text = prompt + b"r" * reply_tokens
    hashes = hash_tokens(list(text), BLOCK_TOKENS)
    prompt_hashes = hashes[: len(prompt) // BLOCK_TOKENS]
    request = SessionTracker(client, lambda: namespace).begin(SessionParams(session), prompt_hashes)
    assert request is not None
    request.saved(0, prompt_hashes)
    wait_until(lambda: kvtier.session_info(client, session).pinned)
    complete(text)

    def append_reply() -> bool:
        request.saved(0, hashes)  # the tracker retries only when a block is saved
        return kvtier.session_info(client, session).blocks == len(hashes)

    wait_until(append_reply)
    request.end()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        cached = complete(request["prompt"].encode())
        if session := self.headers["X-Session-ID"]:
            reply_across_migration(session, request["prompt"].encode(), request["max_tokens"])
        self.do_GET()
        self.wfile.write(json.dumps({"usage": {"prompt_tokens_details": {"cached_tokens": cached}}}).encode())


match sys.argv[1]:
    case "serve":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        ThreadingHTTPServer(("", 8000), Handler).serve_forever()
    case "read":
        print(read(sys.argv[2].encode()))
    case "complete":
        print(complete(sys.argv[2].encode()))
    case "hang":
        # The client maps an extent when it first reads from it, so read each prompt back.
        for _ in range(48):
            prompt = os.urandom(64 * BLOCK_TOKENS)
            complete(prompt)
            read(prompt)
        print("stopping with", client.mapped_bytes >> 20, "MiB mapped", flush=True)
        os.kill(os.getpid(), signal.SIGSTOP)
