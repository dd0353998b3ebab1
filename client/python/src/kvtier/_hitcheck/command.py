"""The command line of `python -m kvtier.check --engine URL`."""

from __future__ import annotations

import argparse
import functools
import os
import select
import sys
import traceback

from kvtier._hitcheck import servers
from kvtier._hitcheck.compare import InconclusiveError, Verdict, check_hits

_PIPE_TIMEOUT = 5.0  # seconds to wait for a reply that no person types


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add --engine and the flags that belong to it."""
    group = parser.add_argument_group(
        "checking the hits of an idle vLLM or SGLang server",
        "The exit status is 0 if they are right, 1 if they are wrong, and 2 if the check is inconclusive.",
    )
    group.add_argument("--engine", metavar="URL", help="address of the server, such as http://localhost:8000")
    group.add_argument("--yes", "-y", action="store_true", help="empty the server's own prefix cache without asking")
    group.add_argument("--api-key", default="", help="the server's API key; also VLLM_API_KEY")
    group.add_argument("--admin-api-key", default="", help="SGLang's key for /flush_cache, if it is not --api-key")


def run(args: argparse.Namespace) -> int:
    """Check the engine, print the verdict as the last line, and return the exit status."""
    api_key = args.api_key or os.environ.get("VLLM_API_KEY") or args.admin_api_key
    try:
        ranks = servers.connect(servers.Endpoint(args.engine, api_key, args.admin_api_key or api_key))
        if not args.yes:
            _confirm(args.engine)
        verdict, reason = check_hits(ranks, functools.partial(print, flush=True))
    except InconclusiveError as e:
        verdict, reason = Verdict.INCONCLUSIVE, str(e)
    except Exception as e:  # Python would exit with 1, which means that the hits are wrong
        traceback.print_exc()
        verdict = Verdict.INCONCLUSIVE
        reason = f"cannot understand the engine's reply ({e!r}): give the URL of a supported vLLM or SGLang server"

    print(f"{verdict.name.lower()}: {reason}")
    return int(verdict)


def _confirm(url: str) -> None:
    """Raise InconclusiveError unless the user agrees to lose the engine's own cache."""
    print(
        f"This empties the prefix cache of the engine at {url}, so whatever only the engine holds must be computed "
        "again.\nIt stores a few random prompts in kvtier, and purges nothing there. Continue? [y/N] ",
        end="",
        flush=True,
    )
    reply = _read_reply()
    if not reply.endswith("\n") or not sys.stdin.isatty():
        print()  # no terminal has echoed the end of the line
    if reply.strip().lower() not in ("y", "yes"):
        raise InconclusiveError("the check was not confirmed, and has left the cache alone: answer y, or pass --yes")


def _read_reply() -> str:
    """Return a line of standard input, or "" if it is closed, or is a pipe to which nobody writes."""
    if sys.stdin is None:
        return ""
    try:
        timeout = None if sys.stdin.isatty() else _PIPE_TIMEOUT
        is_readable = select.select([sys.stdin], [], [], timeout)[0]
        return str(sys.stdin.readline()) if is_readable else ""
    except (OSError, ValueError):
        return ""
