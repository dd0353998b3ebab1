"""Gives each run a process and a directory of its own, because runs patch vLLM and start servers."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from pathlib import Path
from typing import Any

from stores import die_with_parent


def _prepare(log: Path) -> None:
    """Send the output of a run and its servers to the log."""
    die_with_parent()
    with log.open("a") as out:
        os.dup2(out.fileno(), sys.stdout.fileno())
        os.dup2(out.fileno(), sys.stderr.fileno())


@contextlib.contextmanager
def start(run: Callable[..., Any], *arguments: Any) -> Iterator[Future[Any]]:
    """Call run(*arguments, directory) in a forked process. If the block raises, print the end of the run's output."""
    # The disks are in memory too, so that their speed does not matter.
    with tempfile.TemporaryDirectory(prefix="kvt", dir="/dev/shm") as directory:
        log = Path(directory, "log")
        try:
            with ProcessPoolExecutor(1, multiprocessing.get_context("fork"), _prepare, (log,)) as child:
                yield child.submit(run, *arguments, Path(directory))
        except BaseException:
            print(log.read_text(errors="replace")[-6000:], file=sys.stderr)
            raise
