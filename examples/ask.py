"""Ask a running vLLM server about a long text, and print how much of the prompt was cached.

This is an ordinary OpenAI client. The server needs --enable-prompt-tokens-details; see docs/quickstart.md.
"""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

import openai


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("question")
    parser.add_argument("--url", default="http://127.0.0.1:8000/v1")
    args = parser.parse_args()

    text = (Path(__file__).parents[1] / "LICENSE").read_text()[:4000]
    client = openai.OpenAI(base_url=args.url, api_key="unused")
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
