"""Crash an engine in the middle of two replies, and later its node, and finish the replies on another server.

    make demo-failover

The demo starts three nodes, nginx, and two CPU vLLM servers. After the first engine has crashed, a chat client repeats
its request, and a client that keeps token IDs continues its reply. Both hit the pages that the engine had saved. Then
the first node crashes too, and a third conversation, whose pages were only there, costs one prefill. The demo exits
with an error if a reply changes, or if a request hits less or more than that.
"""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import sys
import tempfile
import urllib.parse
import urllib.request
from collections.abc import Generator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import transformers
from demo import WAIT_SECONDS, Node, open_local, wait_until
from migration_demo import Engine, complete, parse_arguments
from model import checkpoint, long_prompt
from proxy import Proxy, site_config
from vllm_demo import BLOCK_TOKENS

import kvtier
from kvtier.session import session_info

PROMPT_TOKENS = 1024
SAVE_LAG_TOKENS = 256  # the connector saves generated blocks in batches of this size
LONG_REPLY_TOKENS = SAVE_LAG_TOKENS + 2 * BLOCK_TOKENS  # received before the crash
SHORT_REPLY_TOKENS = 8
RESUMED_TOKENS = 24
CHAT_REPLY_TOKENS = 64
MAX_TOKENS = 2048

Events = Generator[dict[str, Any], None, None]


def stream(url: str, session: str, body: dict[str, Any]) -> Events:
    """Yield the events of a greedy reply."""
    body = body | {"temperature": 0, "ignore_eos": True, "stream": True, "stream_options": {"include_usage": True}}
    headers = {"Content-Type": "application/json", "X-Session-ID": session}
    with open_local(urllib.request.Request(url, json.dumps(body).encode(), headers), timeout=600) as lines:
        yield from (json.loads(line.removeprefix(b"data:")) for line in lines if line.startswith(b"data: {"))


@dataclass
class Outcome:
    """The request that a client sent after the crash."""

    sent: int  # prompt tokens
    cached: int
    is_same: bool  # the reply is that of an uninterrupted run


@dataclass
class ChatClient:
    """Knows nothing about kvtier. It names its conversation in a header, and repeats a request that fails."""

    url: str
    session: str
    question: str
    received: str = ""

    def _send(self) -> Events:
        body = {"messages": [{"role": "user", "content": self.question}], "max_tokens": CHAT_REPLY_TOKENS}
        return stream(f"{self.url}/v1/chat/completions", self.session, body)

    @staticmethod
    def _text(events: list[dict[str, Any]]) -> str:
        return "".join(choice["delta"].get("content") or "" for event in events for choice in event["choices"])

    def start(self) -> Events:
        """Read the beginning of the reply, and return the open stream."""
        events = self._send()
        self.received = self._text(list(itertools.islice(events, SHORT_REPLY_TOKENS)))
        return events

    def repeat(self) -> Outcome:
        events = list(self._send())
        usage = events[-1]["usage"]
        cached = (usage.get("prompt_tokens_details") or {}).get("cached_tokens", 0)
        is_same = usage["completion_tokens"] == CHAT_REPLY_TOKENS and self._text(events).startswith(self.received)
        return Outcome(usage["prompt_tokens"], cached, is_same)


@dataclass
class TokenClient:
    """Keeps the token IDs of its reply, so that it can continue where the stream broke."""

    url: str
    session: str
    prompt: list[int]
    fields: dict[str, Any]  # of each request
    tokens: list[int] = field(default_factory=list)

    def start(self, tokens: int) -> Events:
        """Read that many tokens of the reply, and return the open stream."""
        body = {"prompt": self.prompt, "max_tokens": MAX_TOKENS - PROMPT_TOKENS, "return_token_ids": True}
        events = stream(f"{self.url}/v1/completions", self.session, body | self.fields)
        while len(self.tokens) < tokens:
            self.tokens += next(events)["choices"][0]["token_ids"]
        return events

    def resume(self) -> Outcome:
        known = self.prompt + self.tokens
        rest, cached = complete(self.url, self.session, prompt=known, max_tokens=RESUMED_TOKENS, **self.fields)
        reply = self.tokens + rest
        want, _ = complete(self.url, "", prompt=self.prompt, max_tokens=len(reply), cache_salt=os.urandom(16).hex())
        return Outcome(len(known), cached, reply == want)


def sessions_on(engine: Engine, model: str) -> Generator[str, None, None]:
    """Yield names of new sessions that the proxy will send to an engine."""
    for number in range(1000):
        session = f"session-{number}"
        query = urllib.parse.urlencode({"model": model, "session": session})
        with open_local(f"http://{engine.node.http}/route?{query}", timeout=WAIT_SECONDS) as response:
            url = json.load(response)["url"]
        if url == f"http://{engine.address}":
            yield session


def wait_until_saved(node: Node, session: str, tokens: int) -> None:
    """Wait until a session has that many tokens. An engine appends a block only after it has saved it."""
    with kvtier.Client(node.socket, stall_timeout=30) as client:

        def is_saved() -> bool:
            try:
                return session_info(client, session).blocks >= tokens // BLOCK_TOKENS
            except kvtier.NotFoundError:
                return False

        wait_until(f"the blocks of {session}", is_saved)


def report(rows: list[tuple[str, Outcome, bool]]) -> None:
    """Print a table, and exit on any problem. A row has a name, an outcome, and whether the hit was as expected."""
    print(f"\n{'client':32} {'tokens sent':>11} {'cached':>7} {'recomputed':>11}  same reply")
    problems: list[str] = []
    for name, outcome, is_expected in rows:
        counts = f"{outcome.sent:11} {outcome.cached:7} {outcome.sent - outcome.cached:11}"
        print(f"{name:32} {counts}  {'yes' if outcome.is_same else 'NO'}")
        if not outcome.is_same:
            problems.append(f"{name}: the reply has changed")
        if not is_expected:
            problems.append(f"{name}: {outcome.cached} of {outcome.sent} tokens were cached")

    if problems:
        sys.exit("\n".join(problems))
    print(flush=True)


def main() -> None:
    args = parse_arguments(__doc__)
    weights = checkpoint(args.model)

    print("starting three nodes, two vLLM servers and nginx", flush=True)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvt")))
        nodes: list[Node] = []
        for name in ("first", "second", "third"):  # the third keeps the quorum
            nodes.append(Node(args.kvtier, directory, name, join=nodes[0].peer_address if nodes else ""))
            stack.callback(nodes[-1].stop)
            nodes[-1].start()

        engines = [Engine(weights, node, directory / f"{node.name}.log", MAX_TOKENS) for node in nodes[:2]]
        for engine in engines:
            stack.callback(engine.stop)
        site = site_config(weights, [node.http for node in nodes], [engine.address for engine in engines])
        url = stack.enter_context(contextlib.closing(Proxy(directory, site))).url
        prompt = long_prompt(weights, PROMPT_TOKENS)
        question = str(transformers.AutoTokenizer.from_pretrained(weights).decode(prompt))
        wait_until("vLLM", lambda: all(engine.is_ready() for engine in engines), 900)

        # The salts keep the clients' blocks apart.
        sessions = sessions_on(engines[0], weights)
        early = TokenClient(url, next(sessions), prompt, {"cache_salt": "early"})
        late = TokenClient(url, next(sessions), prompt, {"cache_salt": "late"})
        chat = ChatClient(url, next(sessions), question)

        print("streaming three replies from the first server", flush=True)
        stack.callback(early.start(LONG_REPLY_TOKENS).close)
        wait_until_saved(nodes[0], early.session, PROMPT_TOKENS + SAVE_LAG_TOKENS)
        stack.callback(late.start(SHORT_REPLY_TOKENS).close)
        stack.callback(chat.start().close)
        wait_until_saved(nodes[0], late.session, PROMPT_TOKENS)
        wait_until_saved(nodes[0], chat.session, PROMPT_TOKENS)

        print("killing the first engine; its node keeps all that it has saved", flush=True)
        engines[0].kill()
        repeated, continued = chat.repeat(), early.resume()
        report(
            [
                ("repeats its chat request", repeated, repeated.sent - repeated.cached <= BLOCK_TOKENS),
                ("continues with token IDs", continued, continued.cached >= PROMPT_TOKENS + SAVE_LAG_TOKENS),
            ]
        )

        print("killing the first node, which has the only copy of the third conversation", flush=True)
        nodes[0].kill()
        recomputed, next_turn = late.resume(), late.resume()
        report(
            [
                ("continues with token IDs", recomputed, recomputed.cached == 0),
                ("sends that request again", next_turn, next_turn.cached >= PROMPT_TOKENS),
            ]
        )


if __name__ == "__main__":
    main()
