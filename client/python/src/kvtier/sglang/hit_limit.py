"""Says how much of a request's prompt SGLang can take from a cache."""

from __future__ import annotations

from typing import Any


def max_hit_tokens(request: Any, cache: Any) -> int:
    """Return the length of the longest hit that SGLang would use, in tokens of whole pages. All ranks agree.

    SGLang always computes a prompt's last token, and those whose logprobs it returns. For DeepSeek-V4.1 it also
    computes the last window, but still asks a linker for those pages. A longer hit is not just wasted: it is
    loaded with the window at its own end, so SGLang finds none where it resumes, and computes the whole prompt.

    Args:
        request: SGLang's Req. After a retraction, its output counts as part of the prompt.
        cache: SGLang's UnifiedRadixCache.
    """
    from sglang.srt.environ import envs
    from sglang.srt.mem_cache.common import storage_prefetch_end

    if request.positional_embed_overrides is not None:  # its tokens do not identify its pages
        return 0
    if envs.SGLANG_RADIX_FORCE_MISS.get():
        return 0

    # This is where SGLang ends a storage backend's lookup, and its match in its own cache.
    request.refresh_fill_ids()
    limit = request._compute_max_prefix_len(len(request.full_untruncated_fill_ids))
    tokens = storage_prefetch_end(cache, request, limit)

    if cache.tree_core.is_eagle:  # its keys are pairs of tokens
        tokens = max(tokens - 1, 0)
    return int(tokens - tokens % cache.page_size)
