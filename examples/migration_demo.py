"""Drain a node in the middle of a conversation, and watch the traffic follow the session.

    make demo-migration

The demo starts two nodes, a CPU vLLM server on each, and nginx. It drains the conversation's node
while a reply is streaming, and later stops that node and its engine. It exits with an error if a
request fails, a token differs from an uncached run, or a full block is computed twice.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from demo import Node, open_local, wait_until
from model import NAME, checkpoint, long_prompt
from proxy import Proxy, accepts_connections, reserve_address, site_config
from vllm_demo import BLOCK_TOKENS, ENVIRONMENT

SESSION = "chat-42"
DOCUMENT_TOKENS = 250  # precede the first question
QUESTION_TOKENS = 40
REPLY_TOKENS = 24
LONG_REPLY_TOKENS = 216  # fills several blocks during and after the drain
MAX_TOKENS = 1024


class Engine:
    """A vLLM server that registers its URL with its node."""

    def __init__(
        self, weights: str, node: Node, log: Path, max_tokens: int = MAX_TOKENS, flags: tuple[str, ...] = ()
    ) -> None:
        self.node = node
        self.address = reserve_address()
        self._log = log

        transfer = {
            "kv_connector": "KvtierConnector",
            "kv_connector_module_path": "kvtier.vllm",
            "kv_role": "kv_both",
            "kv_load_failure_policy": "recompute",
            "kv_connector_extra_config": {
                "kvtier.endpoint": f"unix://{node.socket}",
                "kvtier.engine_url": f"http://{self.address}",
                "kvtier.stall_timeout": 20,  # all processes share this machine's CPUs
                "kvtier.fetch_timeout": 20,
                "kvtier.spot_check": "off",  # a spot check recomputes a block on purpose
            },
        }
        host, _, port = self.address.partition(":")
        args = [
            *(sys.executable, "-m", "vllm.entrypoints.openai.api_server", f"--model={weights}"),
            *(f"--host={host}", f"--port={port}", f"--block-size={BLOCK_TOKENS}", f"--max-model-len={max_tokens}"),
            *("--dtype=float32", "--enforce-eager", "--enable-prompt-tokens-details"),
            *("--kv-transfer-config", json.dumps(transfer)),
            *flags,
        ]
        env = os.environ | ENVIRONMENT | {"VLLM_ENABLE_V1_MULTIPROCESSING": "1", "OMP_NUM_THREADS": "1"}
        with log.open("w") as out:
            self._process = subprocess.Popen(args, stdout=out, stderr=out, env=env, start_new_session=True)

    def is_ready(self) -> bool:
        if self._process.poll() is not None:
            sys.exit(f"vLLM did not start:\n{self._log.read_text()[-6000:]}")
        return accepts_connections(self.address)

    def kill(self) -> None:
        """End the server's processes as a crash does."""
        os.killpg(self._process.pid, signal.SIGKILL)

    def stop(self) -> None:
        """Stop the server and kill anything left in its process group."""
        self._process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(60)
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)


def complete(
    url: str, session: str, on_first_token: Callable[[], object] | None = None, **fields: Any
) -> tuple[list[int], int]:
    """Stream a greedy completion. Returns its tokens and the number of cached prompt tokens."""
    fields |= {"temperature": 0, "ignore_eos": True, "return_token_ids": True}
    fields |= {"stream": True, "stream_options": {"include_usage": True}}
    headers = {"Content-Type": "application/json", "X-Session-ID": session}
    request = urllib.request.Request(f"{url}/v1/completions", json.dumps(fields).encode(), headers)

    tokens: list[int] = []
    with open_local(request, timeout=600) as response:
        for event in (json.loads(line.removeprefix(b"data:")) for line in response if line.startswith(b"data: {")):
            if "error" in event:
                sys.exit(f"a request failed: {event['error']}")
            if usage := event.get("usage"):
                return tokens, (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
            if on_first_token and not tokens:
                on_first_token()
            tokens += event["choices"][0]["token_ids"]
    sys.exit("a response was cut short")


@dataclass
class Turn:
    """One request of the conversation and its result."""

    event: str  # what happens to the cluster in this turn
    engine: Engine
    prompt: list[int]
    reply: list[int]
    cached: int  # prompt tokens served from the cache
    recomputed: int  # full blocks of earlier turns that missed the cache


class Conversation:
    """A client that sends nothing but its history and a session header to the proxy."""

    def __init__(self, proxy: Proxy, engines: list[Engine], text: list[int]) -> None:
        self._proxy = proxy
        self._engines = {engine.address: engine for engine in engines}
        self._text = text
        self._history = text[:DOCUMENT_TOKENS]
        self.turns: list[Turn] = []

    def take_turn(
        self, event: str, tokens: int = REPLY_TOKENS, on_first_token: Callable[[], object] | None = None
    ) -> Turn:
        """Send the history and a new question, and record which engine answered."""
        print(f"turn {len(self.turns) + 1}: {event}", flush=True)
        prompt = self._history + self._text[len(self._history) :][:QUESTION_TOKENS]
        reply, cached = complete(self._proxy.url, SESSION, on_first_token, prompt=prompt, max_tokens=tokens)

        wait_until("nginx to log the request", lambda: len(self._logged_engines()) > len(self.turns))
        engine = self._engines[self._logged_engines()[-1]]
        earlier_blocks = len(self._history) // BLOCK_TOKENS if self.turns else 0
        self.turns.append(Turn(event, engine, prompt, reply, cached, earlier_blocks - cached // BLOCK_TOKENS))
        self._history = prompt + reply
        return self.turns[-1]

    def _logged_engines(self) -> list[str]:
        """Return the address of the engine that served each request, from nginx's access log."""
        return re.findall(r'([\d.:]+)"$', self._proxy.access_log.read_text(), re.MULTILINE)


def run_conversation(chat: Conversation, binary: str) -> None:
    """Take five turns, draining the session's node in the third and stopping it before the fifth."""
    source = chat.take_turn("new session").engine
    chat.take_turn("same session")

    drain = [binary, "drain", source.node.name, f"--socket={source.node.socket}"]
    chat.take_turn("drain during the reply", LONG_REPLY_TOKENS, lambda: subprocess.run(drain, check=True, timeout=300))
    chat.take_turn("after the drain")

    source.stop()
    source.node.stop()
    chat.take_turn("drained node stopped")

    if [turn.engine is source for turn in chat.turns] != [True, True, True, False, False]:
        sys.exit(f"the traffic did not follow the session: {[turn.engine.node.name for turn in chat.turns]}")


def report(turns: list[Turn], url: str) -> None:
    """Compare each reply with an uncached one, print a table, and exit with an error on any problem."""
    # A fresh cache salt makes a request miss the cache.
    print(f"\n{'':24} {'node':8} {'prompt':>6} {'cached':>7} {'blocks recomputed':>18}  same tokens")
    problems: list[str] = []
    for turn in turns:
        uncached = complete(url, "", prompt=turn.prompt, max_tokens=len(turn.reply), cache_salt=os.urandom(16).hex())
        same = uncached == (turn.reply, 0)
        counts = f"{len(turn.prompt):6} {turn.cached:7} {turn.recomputed:18}"
        print(f"{turn.event:24} {turn.engine.node.name:8} {counts}  {'yes' if same else 'NO'}", flush=True)
        if not same:
            problems.append(f"{turn.event}: the generated tokens differ from those without a cache")
        if turn.recomputed != 0:
            problems.append(f"{turn.event}: {turn.recomputed} blocks of earlier turns missed the cache, want 0")

    if problems:
        sys.exit("\n".join(problems))


def parse_arguments(description: str | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", nargs="?", default="", help=f"model name or directory (default: {NAME})")
    parser.add_argument("--kvtier", default="bin/kvtier", help="path of the kvtier binary")
    return parser.parse_args()


def main() -> None:
    args = parse_arguments(__doc__)
    weights = checkpoint(args.model)

    print("starting two nodes, two vLLM servers and nginx", flush=True)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvt")))
        engines: list[Engine] = []
        for name in ("first", "second"):
            node = Node(args.kvtier, directory, name, join=engines[0].node.peer_address if engines else "")
            stack.callback(node.stop)
            node.start()
            engines.append(Engine(weights, node, directory / f"{name}.log"))
            stack.callback(engines[-1].stop)

        site = site_config(weights, [each.node.http for each in engines], [each.address for each in engines])
        proxy = stack.enter_context(contextlib.closing(Proxy(directory, site)))
        chat = Conversation(proxy, engines, long_prompt(weights, MAX_TOKENS))
        wait_until("vLLM", lambda: all(engine.is_ready() for engine in engines), 900)

        run_conversation(chat, args.kvtier)
        report(chat.turns, proxy.url)


if __name__ == "__main__":
    main()
