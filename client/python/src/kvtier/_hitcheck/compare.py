"""Compares the log probabilities after a hit from kvtier with those after the engine's own hit.

If both hits have the same length, the engine computes the same tokens in the same shapes. Equal pages then give
equal results, so the comparison needs no threshold and no knowledge of the model. A cold request would be no such
reference: its rounding differs by more than many faults do.
"""

from __future__ import annotations

import enum
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

# One prefill step and one decode step. Later tokens would depend on which drafts the engine accepts.
NEW_TOKENS = 2
TOP_LOGPROBS = 5

# Tokens that a prompt has beyond its hit. A recurrent state or a window would be forgotten during many more.
SUFFIX_TOKENS = 3

# The request parameters of a prompt that only overwrites the engine's cache, and must displace nothing in kvtier.
NOT_STORED = {"kvtier": {"store": False}}

# A short prompt shows a small fault best. The long one exceeds the windows, the tokens that sparse attention
# selects and the largest known page, which has 12,288 tokens.
_PREFIX_TOKENS = (1024, 4096, 16384)
_LAST_RESORT_TOKENS = 65536  # if none of those has hit
SPARE_TOKENS = 16  # of the engine's context, for the suffix and the reply

_TOKEN_IDS = range(32, 128)  # ordinary tokens in any vocabulary
_OWN_HITS = 3  # that must be equal, or the engine's kernels are not repeatable
_MAX_WARM_UPS = 2  # SGLang keeps some recurrent states only at a prompt's first repetition
_MAX_PROMPTS = 3  # of decreasing length, to find one for which both hits are equally long
_MAX_RELOADS = 2  # to confirm a difference


class Verdict(enum.IntEnum):
    """The values are exit statuses."""

    RIGHT = 0
    WRONG = 1
    INCONCLUSIVE = 2


class InconclusiveError(Exception):
    """The check cannot reach a verdict. The message gives the cause and the fix."""


@dataclass(frozen=True)
class Answer:
    """What an engine has generated for a prompt, and where the prompt came from."""

    cached_tokens: int  # of the prompt, that the engine did not compute
    kvtier_tokens: int  # that the engine's counters attribute to kvtier
    logprobs: list[dict[str, float]]  # of the best candidates for each new token; empty if any is NaN


class Engine(Protocol):
    """One data-parallel rank of an engine. Its methods raise InconclusiveError if something interferes."""

    max_tokens: int  # of a prompt and its reply

    def answer(self, prompt: list[int]) -> Answer:
        """Generate NEW_TOKENS greedily, with TOP_LOGPROBS candidates for each."""

    def load(self, prompt: list[int], tokens: int) -> Answer:
        """Wait for the saves, remove the prompt from the engine's own cache, and answer it again.

        The cache must also be overwritten, or a load that copies nothing could find the right bytes in its blocks.
        tokens is the length of the expected hit. A load that a spot check has shortened is repeated.
        """


@dataclass(frozen=True)
class _Round:
    """The outcome for one prompt. An inconclusive one had no two hits of the same length to compare."""

    verdict: Verdict
    finding: str
    hit_tokens: int = 0  # that were compared; else the length at which both hits might agree, or 0


def random_tokens(count: int) -> list[int]:
    """Return tokens that no cache has seen, even if the process has seeded `random`."""
    return random.Random().choices(_TOKEN_IDS, k=count)


def check_hits(ranks: Sequence[Engine], log: Callable[[str], None]) -> tuple[Verdict, str]:
    """Check an engine with prompts of several lengths, and each further rank with the longest one that hits.

    Args:
        ranks: The engine's data-parallel ranks.
        log: Called with a line for each prompt.

    Returns:
        The verdict and its reason.
    """
    compared: list[int] = []
    try:
        for index, rank in enumerate(ranks):
            lengths = [max(compared)] if compared else _PREFIX_TOKENS
            if len(ranks) > 1:
                log(f"      data-parallel rank {index}:")
            rounds = _check_rank(rank, lengths, log)
            hits = [result.hit_tokens for result in rounds if result.verdict is Verdict.RIGHT]
            if rounds[-1].verdict is Verdict.WRONG or not hits:
                return rounds[-1].verdict, rounds[-1].finding
            compared += hits
    except InconclusiveError as e:
        return Verdict.INCONCLUSIVE, str(e)
    return Verdict.RIGHT, f"hits of up to {max(compared)} tokens from kvtier give the same answers as the engine's own"


def _check_rank(engine: Engine, lengths: Sequence[int], log: Callable[[str], None]) -> list[_Round]:
    """Return a round for each length of prefix, up to the first wrong one."""
    longest = engine.max_tokens - SPARE_TOKENS
    rounds = []
    for length in lengths:
        rounds.append(_check_length(engine, min(length, longest), log))
        if rounds[-1].verdict is Verdict.WRONG:
            return rounds

    has_compared = any(result.verdict is Verdict.RIGHT for result in rounds)
    if not has_compared and longest > max(lengths):
        rounds.append(_check_length(engine, min(_LAST_RESORT_TOKENS, longest), log))
    return rounds


def _check_length(engine: Engine, length: int, log: Callable[[str], None]) -> _Round:
    """Check a prefix of at most `length` tokens.

    Each attempt takes a new prompt. After a shorter hit, the engine computes the rest in other shapes and
    saves it, so kvtier's pages could then rightly differ from those of the engine's first hit.
    """
    for attempt in range(_MAX_PROMPTS):
        prompt = random_tokens(length + SUFFIX_TOKENS)
        result = _check_prompt(engine, prompt, may_shorten=attempt == 0, log=log)
        if result.verdict is not Verdict.INCONCLUSIVE or not result.hit_tokens:
            break
        length = result.hit_tokens
    return result


def _check_prompt(engine: Engine, prompt: list[int], may_shorten: bool, log: Callable[[str], None]) -> _Round:
    """Compare the two hits of a new prompt. With may_shorten, a prompt that ends long after its hit is given up."""
    own = _own_hit(engine, prompt)
    if own.kvtier_tokens or not own.cached_tokens:
        finding = "the engine's own cache does not serve a repeated prompt: turn its prefix caching on, or enlarge it"
        result = _Round(Verdict.INCONCLUSIVE, finding)
    elif may_shorten and own.cached_tokens < len(prompt) - SUFFIX_TOKENS:
        return _Round(Verdict.INCONCLUSIVE, "the prompt ends long after its hit", own.cached_tokens)
    else:
        _require_reference(engine, prompt, own)
        result = _compare_loads(engine, prompt, own)

    status = {Verdict.RIGHT: "ok   ", Verdict.WRONG: "FAIL ", Verdict.INCONCLUSIVE: "     "}[result.verdict]
    log(f"{status} prompt of {len(prompt)} tokens: {result.finding}")
    return result


def _own_hit(engine: Engine, prompt: list[int]) -> Answer:
    """Compute a new prompt, and return the answer to its first repetition that hits, if any does."""
    engine.answer(prompt)
    for _ in range(_MAX_WARM_UPS):
        own = engine.answer(prompt)
        if own.cached_tokens:
            break
    return own


def _require_reference(engine: Engine, prompt: list[int], own: Answer) -> None:
    """Raise InconclusiveError unless the answer after the engine's own hit depends on its pages alone."""
    if not own.logprobs:
        raise InconclusiveError("the engine computes NaN even without a hit from kvtier: check its model and data type")

    for _ in range(_OWN_HITS - 1):
        again = engine.answer(prompt)
        if again != own:
            raise InconclusiveError(
                f"two hits in the engine's own cache differ ({_difference(own, again)}), so its results are not "
                "repeatable: start vLLM with VLLM_BATCH_INVARIANT=1, or SGLang with --enable-deterministic-inference"
            )

    if engine.answer(prompt[-SUFFIX_TOKENS:]).logprobs == own.logprobs:
        raise InconclusiveError("the model's answer does not depend on the prefix: serve it with its real weights")


def _compare_loads(engine: Engine, prompt: list[int], own: Answer) -> _Round:
    """Load a prompt from kvtier, and compare the answer with own."""
    tokens = own.cached_tokens
    loaded = _load(engine, prompt, tokens)
    if not loaded.cached_tokens:
        finding = f"kvtier served none of the {tokens} tokens that the engine's own cache did: see `kvtier status`"
        return _Round(Verdict.INCONCLUSIVE, finding)
    if loaded.cached_tokens != tokens:
        finding = f"cannot compare kvtier's hit of {loaded.cached_tokens} tokens with the engine's own of {tokens}"
        return _Round(Verdict.INCONCLUSIVE, finding, min(loaded.cached_tokens, tokens))
    if loaded.logprobs == own.logprobs:
        return _Round(Verdict.RIGHT, f"both hits of {tokens} tokens give the same log probabilities", tokens)

    # Kernels that are only rarely unrepeatable can pass the test of the engine's own hits, so one difference
    # is not enough to blame kvtier.
    finding = f"kvtier's hit of {tokens} tokens differs from the engine's own ({_difference(own, loaded)})"
    for _ in range(_MAX_RELOADS):
        again = _load(engine, prompt, tokens)
        if again.cached_tokens != tokens:
            break
        if again.logprobs != own.logprobs:
            return _Round(Verdict.WRONG, finding, tokens)
    raise InconclusiveError(
        f"{finding}, but only once. Either a load sometimes fails unnoticed, or the engine's results are not always "
        "repeatable: run the check again"
    )


def _load(engine: Engine, prompt: list[int], tokens: int) -> Answer:
    """Return the answer after a hit that only kvtier has served, or after a miss."""
    loaded = engine.load(prompt, tokens)
    if loaded.kvtier_tokens < loaded.cached_tokens:
        raise InconclusiveError(
            f"kvtier's counters show only {loaded.kvtier_tokens} of the {loaded.cached_tokens} cached tokens, so "
            "another cache has served the prompt: start the engine with kvtier as its only external cache"
        )
    return loaded


def _difference(first: Answer, second: Answer) -> str:
    """Describe how two answers differ."""
    if first.cached_tokens != second.cached_tokens:
        return f"{first.cached_tokens} and {second.cached_tokens} tokens hit"
    if not second.logprobs:
        return "the log probabilities are NaN"

    largest = 0.0
    for ours, theirs in zip(first.logprobs, second.logprobs, strict=False):
        if max(ours, key=ours.__getitem__) != max(theirs, key=theirs.__getitem__):
            return "another token is generated"
        changes = (abs(ours[token] - theirs[token]) for token in ours.keys() & theirs.keys())
        largest = max(largest, *changes)
    return f"log probabilities change by up to {largest:.3g}"
