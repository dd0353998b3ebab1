"""Chooses the hits to spot-check, and judges the results.

A checksum cannot see a wrong layout, a missed stream wait or wrong weights. So a spot-checked hit loads
one block fewer, vLLM computes that block, and each worker compares it with the stored page (see
`compare`). Its deeper layers depend on the whole loaded prefix.

If the groups' block sizes differ, the spot-checked "block" is the shortest run of hash blocks that is whole
in every group.

No request may be able to stop the cache. A client can give different media the same UUID, and choose
embeddings that amplify rounding, so only spot checks of token IDs count towards a stop or an alert.
"""

from __future__ import annotations

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvtier._integration.jobs import LoadJob
from kvtier._integration.logs import log_failure
from kvtier.client import Client
from kvtier.vllm import identity
from kvtier.vllm.compare import worst_error
from kvtier.vllm.layout import Group
from kvtier.vllm.matcher import Match, MixedPrefix
from kvtier.vllm.metrics import Metrics
from kvtier.vllm.saves import RequestSaveState

if TYPE_CHECKING:
    from vllm.config import VllmConfig
    from vllm.v1.core.kv_cache_manager import KVCacheManager
    from vllm.v1.request import Request

log = logging.getLogger("kvtier")

FIRST_PAGES = 8  # spot-checked in each namespace before sampling begins, and again after a mismatch
SAMPLE_INTERVAL = 16  # hits per spot check, at least
MAX_TOKENS_PER_HIT = 8  # on average; larger blocks are sampled less often
MAX_ERROR = 0.1  # relative; rounding to bf16 stays well below it
MAX_GPU_ERROR = 1.0  # the noise of GPUs is unmeasured, but unrelated values differ by about 1.4
MISMATCH_LIMIT = 3  # distinct pages

_MAX_RUNNING = 8
_MAX_SAMPLERS = 1024
_FETCH_TIMEOUT = 10.0  # seconds; no request waits for it
_REMEDY = (
    "check that all engines of this model have the same weights, then run `kvtier purge --model` and restart "
    "them; see KvtierSpotCheckFailed in docs/runbooks/alerts.md"
)
_REPORT_ADVICE = "the cause may be numerical noise; see KvtierSpotCheckMismatches in docs/runbooks/alerts.md"


@dataclass
class _Sampler:
    """Counts the hits of one namespace and hash salt. Requests with media or embeddings have their own."""

    first_pages: set[bytes] = field(default_factory=set)  # spot-checked so far, up to FIRST_PAGES
    unchecked_hits: int = 0  # since the last spot check


@dataclass(eq=False)
class SpotCheck:
    """The last block of a hit, which vLLM computes although it is stored."""

    first: int  # index of hashes[0] in the request's block hashes
    hashes: list[bytes]
    sources: tuple[int, ...]  # as in LoadJob
    salt: bytes | None  # of the request when it was matched
    next_token: int  # where the request's next step must begin
    is_text: bool  # the request has only token IDs
    errors: list[float | None] = field(default_factory=list)  # by worker; None if it compared nothing

    @property
    def end(self) -> int:
        return self.first + len(self.hashes)


def report_only_reason(vllm_config: VllmConfig, mode: str) -> str:
    """Return why mismatches must not stop the cache, or "" if they may. mode is the spot check setting."""
    model = vllm_config.model_config
    quantizes_activations = model.quantization and not any(name in model.quantization for name in ("awq", "gptq"))
    reasons = {
        "kvtier.spot_check is report": mode == "report",
        "FP8 adds noise": vllm_config.cache_config.cache_dtype.startswith("fp8"),
        "quantization adds noise": quantizes_activations,
        "the noise of latent attention is unknown": model.use_mla,
        "rounding can change the choice of experts": model.is_moe,
        "a draft model's entries can depend on the next token": identity.draft_model(vllm_config) is not None,
    }
    return next((reason for reason, applies in reasons.items() if applies), "")


class SpotChecker:
    """Tracks spot checks from the choice of a hit to the last worker's report. Used only on the scheduler thread."""

    def __init__(
        self,
        vllm_config: VllmConfig,
        mode: str,
        groups: Sequence[Group],
        block_tokens: int,
        manager: KVCacheManager,
        client: Client,
        metrics: Metrics,
    ) -> None:
        """mode is the spot check setting, and manager is vLLM's KVCacheManager."""
        self._mode = mode
        self._report_only_reason = report_only_reason(vllm_config, mode)
        self._stopping_error = MAX_ERROR if vllm_config.device_config.device_type == "cpu" else MAX_GPU_ERROR
        self._groups = groups
        self._block_tokens = block_tokens
        self._blocks = math.lcm(*(group.span for group in groups))
        self._interval = max(SAMPLE_INTERVAL, self._blocks * block_tokens // MAX_TOKENS_PER_HIT)
        self._manager = manager
        self._client = client
        self._metrics = metrics
        self._num_workers = 0  # until spot checks start

        self._samplers: dict[tuple[bytes | None, int, bool], _Sampler] = defaultdict(_Sampler)
        self._computing: dict[str, SpotCheck] = {}  # by request
        self._comparing: dict[str, SpotCheck] = {}
        self._mismatched: set[bytes] = set()  # up to MISMATCH_LIMIT pages
        self._wrong: set[bytes] = set()  # pages whose error is large enough to stop the cache
        self._has_found_nan = False

    def start(self, obstacles: Sequence[str]) -> None:
        """Begin spot-checking if possible. obstacles has each worker's reason why it cannot compare pages, or ""."""
        if obstacle := "kvtier.spot_check is off" if self._mode == "off" else next(filter(None, obstacles), ""):
            log.log(
                logging.INFO if self._mode == "off" else logging.WARNING,
                "hits are not spot-checked, because %s",
                obstacle,
            )
            return

        self._num_workers = len(obstacles)
        self._metrics.values["spot_checking"] = 1
        if self._report_only_reason:
            log.info("spot checks of hits only report mismatches, because %s", self._report_only_reason)
        else:
            log.info("spot checks of hits stop the cache at relative errors above %g", self._stopping_error)

    @property
    def awaits_workers(self) -> bool:
        return bool(self._comparing)

    def propose(
        self, state: RequestSaveState, match: Match, cached: int, is_stored: Callable[[Match, int], bool]
    ) -> SpotCheck | None:
        """Return a spot check if one is due for a match. It has no effect until it is passed to `on_hit`.

        cached is the number of blocks in vLLM's own cache. is_stored returns whether a shorter prefix
        of the match can be loaded.
        """
        first = match.end - self._blocks
        is_busy = len(self._computing) + len(self._comparing) >= _MAX_RUNNING
        if not self._num_workers or first < cached or is_busy or state.request.request_id in self._comparing:
            return None

        # The spot check of a single block turns a hit into a miss, so such hits are normally only sampled.
        sampler, hashes = self._sampler(state, match), match.block_hashes[first : match.end]
        is_new = len(sampler.first_pages) < FIRST_PAGES and hashes[-1] not in sampler.first_pages
        is_cheap = first > cached
        is_due = (is_new and (is_cheap or self._mismatched)) or sampler.unchecked_hits + 1 >= self._interval
        if not is_due:
            return None

        # A shorter prefix needs an earlier sliding window.
        if first > cached and any(group.last_blocks for group in self._groups) and not is_stored(match, first):
            return None
        source = _last_source(match)
        sources = (source,) if source else ()
        return SpotCheck(first, hashes, sources, state.salt, first * self._block_tokens, _is_text(state.request))

    def _sampler(self, state: RequestSaveState, match: Match) -> _Sampler:
        if len(self._samplers) > _MAX_SAMPLERS:
            del self._samplers[next(iter(self._samplers))]
        return self._samplers[state.salt, _last_source(match), _is_text(state.request)]

    def on_hit(self, state: RequestSaveState, match: Match, spot_check: SpotCheck | None) -> None:
        """Count a hit that vLLM has accepted, and begin its spot check if it has one."""
        sampler = self._sampler(state, match)
        sampler.unchecked_hits += 1
        if spot_check is None:
            return

        sampler.unchecked_hits = 0
        if len(sampler.first_pages) < FIRST_PAGES:
            sampler.first_pages.add(spot_check.hashes[-1])
        self.cancel(state.request.request_id)
        self._computing[state.request.request_id] = spot_check
        self._metrics.add("spot_check_tokens", self._blocks * self._block_tokens)

    def on_scheduled(self, state: RequestSaveState, tokens: int) -> LoadJob | None:
        """Record that a step computes a request's next tokens. Returns the workers' job if that completes its block."""
        request = state.request
        if (spot_check := self._computing.get(request.request_id)) is None:
            return None

        # After a failed load or a preemption, the block may come from elsewhere. Another salt means other weights.
        if request.num_computed_tokens != spot_check.next_token or state.salt != spot_check.salt:
            self.cancel(request.request_id)
            return None
        spot_check.next_token += tokens
        if spot_check.next_token < spot_check.end * self._block_tokens:
            return None

        tables = self._manager.get_blocks(request.request_id).blocks
        blocks = {}
        for group in self._groups:
            # If a window is shorter than the spot-checked block, the pages before it are not stored.
            first = max(spot_check.first, spot_check.end - group.last_blocks) if group.last_blocks else spot_check.first
            blocks[group.index] = [0] * (first - spot_check.first) + group.block_ids(
                tables[group.index], first, spot_check.end
            )
        self._comparing[request.request_id] = self._computing.pop(request.request_id)
        return LoadJob(
            request.request_id,
            spot_check.first,
            spot_check.hashes,
            blocks,
            timeout=_FETCH_TIMEOUT,
            in_memory=False,
            keeps_prefix=False,
            sources=spot_check.sources,
            counted=False,
        )

    def cancel(self, request_id: str) -> None:
        """Give up a request's spot check, unless its block has been computed."""
        if self._computing.pop(request_id, None) is not None:
            self._metrics.add("skipped_spot_checks")

    def on_report(self, request_id: str, error: float | None) -> bool:
        """Apply one worker's result, and return whether the engine must now stop using the cache."""
        spot_check = self._comparing[request_id]
        spot_check.errors.append(error)
        if len(spot_check.errors) < self._num_workers:
            return False

        del self._comparing[request_id]
        errors = [error for error in spot_check.errors if error is not None]
        if not errors:
            self._metrics.add("skipped_spot_checks")
            return False

        worst = worst_error(errors)
        self._metrics.add("spot_checks")
        log.debug("the spot check of request %s found a relative error of %.4f", request_id, worst)
        if math.isnan(worst):
            self._on_stored_nan(spot_check)
            return False
        if not spot_check.is_text:
            if worst > MAX_ERROR:
                self._metrics.add("spot_check_media_mismatches")
                log_failure(
                    "a spot check of media or embeddings", f"relative error {worst:.3g}; was a media UUID reused?"
                )
            return False

        self._metrics.values["spot_check_max_error"] = max(self._metrics.values["spot_check_max_error"], worst)
        return worst > MAX_ERROR and self._on_mismatch(spot_check, worst)

    def _on_stored_nan(self, spot_check: SpotCheck) -> None:
        """Warn of a stored page that is not finite. A request can cause one, so it never counts towards a stop."""
        self._metrics.add("spot_check_nan_pages")
        log_failure(
            "a spot check of stored values",
            f"block {spot_check.first} ({spot_check.hashes[-1].hex()[:16]}) is stored with NaN or infinity, "
            "so its hits give wrong output: run `kvtier purge --model`, and then restart the model's engines",
        )
        if spot_check.is_text:
            self._has_found_nan = True
            self._client.declare_spot_check_failure(len(self._wrong) == MISMATCH_LIMIT, stored_nan=True)

    def _on_mismatch(self, spot_check: SpotCheck, error: float) -> bool:
        """Report a mismatch, and return whether it stops the cache."""
        self._metrics.add("spot_check_mismatches")
        if len(self._wrong) == MISMATCH_LIMIT:
            return False

        page = spot_check.hashes[-1]
        block = f"block {spot_check.first} ({page.hex()[:16]})"
        finding = f"{block} differs from its stored page by a relative error of {error:.3g}"
        if math.isinf(error):
            finding = (
                f"{block} was computed with NaN or infinity; an earlier stored page "
                "may hold them, so if output is wrong, run `kvtier purge --model`"
            )
        is_new = page not in self._mismatched and len(self._mismatched) < MISMATCH_LIMIT
        if is_new:
            self._mismatched.add(page)

        # A request can make the model overflow, so a computed block that is not finite never counts towards a stop.
        if self._stopping_error < error < math.inf and not self._report_only_reason and page not in self._wrong:
            is_new = True
            self._wrong.add(page)
        if not is_new:
            log_failure("a spot check", finding)
            return False

        log.warning("a spot check failed: %s", finding)
        for sampler in self._samplers.values():
            sampler.first_pages.clear()
        if len(self._mismatched) < MISMATCH_LIMIT:
            return False

        stops = len(self._wrong) == MISMATCH_LIMIT
        summary = f"spot checks found {MISMATCH_LIMIT} pages that differ"
        if stops:
            log.error("%s, and this engine has stopped loading and saving: %s", summary, _REMEDY)
        else:
            reason = self._report_only_reason or f"only finite errors above {self._stopping_error:g} stop it"
            log.warning("%s, and this engine still uses the cache, because %s: %s", summary, reason, _REPORT_ADVICE)
        self._metrics.values.update(spot_check_failed=1, spot_check_stopped=int(stops))
        self._client.declare_spot_check_failure(stops, self._has_found_nan)
        return stops


def _is_text(request: Request) -> bool:
    """Return whether a request consists of token IDs only."""
    return not request.mm_features and request.prompt_embeds is None


def _last_source(match: Match) -> int:
    """Return the tensor-parallel size at which a match's last block is stored, or 0 for the engine's own."""
    return match.prefix.sources[-1] if isinstance(match.prefix, MixedPrefix) else 0
