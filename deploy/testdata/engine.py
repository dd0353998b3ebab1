#!/usr/bin/python3
"""Stands in for the vllm command: it caches prompts with kvtier's client, and generates nothing.

vllm serve ...        answer /health and /v1/completions on port 8000
vllm read PROMPT      print how many tokens are cached
vllm complete PROMPT  do the same, and store the prompt
vllm hang             fill the RAM tier, and stop with its memory mapped
"""

import hashlib
import json
import os
import signal
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer

import numpy as np

import kvtier
from kvtier.hashing import hash_tokens

BLOCK_TOKENS = 16
PAGE_BYTES = 256 << 10
TIMEOUT = 60.0

client = kvtier.Client(call_timeout=TIMEOUT, stall_timeout=TIMEOUT, dial_timeout=TIMEOUT)
client.wait_ready(TIMEOUT)
namespace = client.register(
    kvtier.Layout(
        model="stand-in",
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
    with client.fetch(namespace, hashes, timeout=TIMEOUT / 2, force_load=True) as lease:
        cached = lease.usable_blocks
        for row in range(cached):
            assert np.array_equal(lease.page(row), page_of(hashes[row])), f"block {row} is wrong"
    return cached * BLOCK_TOKENS


def complete(prompt: bytes) -> int:
    cached = read(prompt)
    hashes = hash_tokens(list(prompt), BLOCK_TOKENS)
    client.write(namespace, hashes, lambda block, part, page: page_of(hashes[block]))
    return cached


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(200)
        self.end_headers()

    def do_POST(self) -> None:
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        cached = complete(request["prompt"].encode())
        self.do_GET()
        self.wfile.write(json.dumps({"usage": {"prompt_tokens_details": {"cached_tokens": cached}}}).encode())


match sys.argv[1]:
    case "serve":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        HTTPServer(("", 8000), Handler).serve_forever()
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
