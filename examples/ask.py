"""Ask a running vLLM server about a long text, and print how much of the prompt was cached.

This is an ordinary OpenAI client. The server needs --enable-prompt-tokens-details; see docs/quickstart.md.
"""

from __future__ import annotations

import argparse
import re
import sys
import urllib.parse
from pathlib import Path

import openai

LOOPBACK = re.compile(r"localhost|127\.[\d.]+|0\.0\.0\.0|::1?")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("question")
    parser.add_argument("--url", default="http://127.0.0.1:8000/v1")
    args = parser.parse_args()

    text = (Path(__file__).parents[1] / "LICENSE").read_text()[:4000]

    # The client would send even a local request to http_proxy.
    is_local = LOOPBACK.fullmatch(urllib.parse.urlsplit(args.url).hostname or "")
    http_client = openai.DefaultHttpxClient(trust_env=not is_local)
    client = openai.OpenAI(base_url=args.url, api_key="unused", http_client=http_client)
    try:
        reply = client.chat.completions.create(
            model=client.models.list().data[0].id,
            messages=[{"role": "user", "content": f"{text}\n\n{args.question}"}],
            temperature=0,
            max_tokens=24,
        )
    except openai.APIError as e:
        sys.exit(f"cannot ask {args.url}: {e}")

    details = reply.usage.prompt_tokens_details
    print(f"{details.cached_tokens if details else 0} of {reply.usage.prompt_tokens} prompt tokens were cached")
    print("answer:", reply.choices[0].message.content)


if __name__ == "__main__":
    main()
