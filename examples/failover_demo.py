"""Kill an engine and its node in the middle of a reply, and continue the reply on another server.

    make demo-failover

The demo starts three nodes, and a CPU vLLM server on two of them. Two replies stream from the first server,
of which only one session is mirrored. It exits with an error if a token differs from an uninterrupted run,
if the mirrored reply recomputes more than its tail, or if the other one finds anything in the cache.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import urllib.parse
import urllib.request
from collections.abc import Generator
from dataclasses import dataclass, field
from pathlib import Path

from demo import WAIT_SECONDS, Node, wait_until
from migration_demo import Engine, complete, parse_arguments
from model import checkpoint, long_prompt

PROMPT_TOKENS = 2048
REPLY_TOKENS = 96
TOKENS_BEFORE_CRASH = 48
MAX_RECOMPUTED_TOKENS = 512


@dataclass
class Reply:
    """A streamed reply. The client keeps the token IDs, so that it can continue on any engine."""

    session: str
    mirror: bool
    prompt: list[int]
    salt: str = field(default_factory=lambda: os.urandom(16).hex())  # keeps the two replies' blocks apart
    tokens: list[int] = field(default_factory=list)

    def stream(self, url: str) -> Generator[None, None, None]:
        """Start the reply, and yield after each event."""
        body = {
            "prompt": self.prompt,
            "cache_salt": self.salt,
            "max_tokens": 4 * REPLY_TOKENS,  # still running at the crash
            "kv_transfer_params": {"kvtier": {"mirror": self.mirror}},
        } | {"temperature": 0, "ignore_eos": True, "return_token_ids": True, "stream": True}
        headers = {"Content-Type": "application/json", "X-Session-ID": self.session}
        request = urllib.request.Request(f"{url}/v1/completions", json.dumps(body).encode(), headers)
        with urllib.request.urlopen(request, timeout=600) as response:
            for line in response:
                if line.startswith(b"data: {"):
                    self.tokens += json.loads(line.removeprefix(b"data:"))["choices"][0]["token_ids"]
                    yield

    def resume(self, url: str) -> int:
        """Get the rest of the reply. Returns the number of tokens that the engine had to recompute."""
        known = self.prompt + self.tokens
        rest, cached = complete(
            url,
            self.session,
            prompt=known,
            cache_salt=self.salt,
            max_tokens=REPLY_TOKENS - len(self.tokens),
            kv_transfer_params={"kvtier": {"mirror": self.mirror}},
        )
        self.tokens += rest
        return len(known) - cached


def route(node: Node, model: str, session: str) -> str:
    """Ask a node which engine should serve a session."""
    query = urllib.parse.urlencode({"model": model, "session": session})
    with urllib.request.urlopen(f"http://{node.http}/route?{query}", timeout=WAIT_SECONDS) as response:
        return str(json.load(response)["url"])


def describe(binary: str, node: Node, session: str) -> str:
    """Return the length of a session and the state of its backup."""
    command = [binary, "sessions", "show", session, f"--socket={node.socket}"]
    lines = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS).stdout.splitlines()
    return next((line.removeprefix("chain").strip() for line in lines if line.startswith("chain")), "unknown")


def report(replies: list[Reply], survivor: Node, model: str) -> None:
    """Finish each reply, print a table, and exit with an error on any problem."""
    recomputed = [reply.resume(route(survivor, model, reply.session)) for reply in replies]
    url = route(survivor, model, "")
    want, _ = complete(url, "", prompt=replies[0].prompt, max_tokens=REPLY_TOKENS, cache_salt=os.urandom(16).hex())

    print(f"\n{'session':10} {'tokens recomputed':>18}  same tokens")
    problems: list[str] = []
    for reply, count in zip(replies, recomputed, strict=True):
        print(f"{reply.session:10} {count:18}  {'yes' if reply.tokens == want else 'NO'}", flush=True)
        if reply.tokens != want:
            problems.append(f"{reply.session}: the tokens differ from those of an uninterrupted run")
        if count > MAX_RECOMPUTED_TOKENS if reply.mirror else count < PROMPT_TOKENS:
            problems.append(f"{reply.session}: {count} tokens were recomputed")

    if problems:
        sys.exit("\n".join(problems))


def main() -> None:
    args = parse_arguments(__doc__)
    weights = checkpoint(args.model)

    print("starting three nodes and two vLLM servers", flush=True)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvt")))
        nodes: list[Node] = []
        for name in ("first", "second", "third"):  # the third keeps the quorum
            nodes.append(Node(args.kvtier, directory, name, join=nodes[0].peer_address if nodes else ""))
            stack.callback(nodes[-1].stop)
            nodes[-1].start()

        max_tokens = PROMPT_TOKENS + 4 * REPLY_TOKENS
        engines = [Engine(weights, node, directory / f"{node.name}.log", max_tokens) for node in nodes[:2]]
        for engine in engines:
            stack.callback(engine.stop)
        wait_until("vLLM", lambda: all(engine.is_ready() for engine in engines), 900)

        prompt = long_prompt(weights, PROMPT_TOKENS)
        replies = [Reply("plain", False, prompt), Reply("mirrored", True, prompt)]
        for reply in replies:
            stream = stack.enter_context(contextlib.closing(reply.stream(f"http://{engines[0].address}")))
            while len(reply.tokens) < TOKENS_BEFORE_CRASH:
                next(stream)
            print(f"{reply.session}: {describe(args.kvtier, nodes[0], reply.session)}", flush=True)

        print("killing the first server and its node", flush=True)
        engines[0].kill()
        nodes[0].kill()
        report(replies, nodes[1], weights)


if __name__ == "__main__":
    main()
