"""Tests that need no daemon: hashes, checksums, frames, error decoding and the circuit breaker."""

from __future__ import annotations

import itertools
import json
import struct
import sys
import threading
from collections.abc import Iterator

import numpy as np
import pytest
from conftest import LAYOUT
from hypothesis import given
from hypothesis import strategies as st
from launcher import ROOT

import kvtier
from kvtier import _stream, errors, hashing, types
from kvtier._memory import arrays, fdsocket
from kvtier._memory.extents import SLOT
from kvtier._transport.breaker import STALL_TICKS, BreakerAction, CircuitBreaker
from kvtier._transport.mux import RELEASE, REVOKED, Mux
from kvtier._util.threads import start_pool
from kvtier.lease import LeaseState
from kvtier.v1 import pages_pb2 as pb
from kvtier.v1 import types_pb2

VECTORS = ROOT / "paging" / "testdata"


HASHES = json.loads((VECTORS / "hash_vectors.json").read_text())["vectors"]


def vectors(function: str) -> list[dict]:
    """Return the test vectors of a hash function, which the Go tests share."""
    found = [vector for vector in HASHES if vector["function"] == function]
    assert found, "the format of the vector file has changed"
    return found


def extra_keys(keys: list | None) -> list[hashing.ExtraKey]:
    """Convert a block's extra keys from JSON, which encodes tuples as lists."""
    return [(key[0], key[1]) if isinstance(key, list) else key for key in keys or ()]


@pytest.mark.parametrize("vector", vectors("vllm_block_chain"), ids=lambda vector: vector["name"])
def test_vllm_chain_agrees_with_the_vectors(vector: dict) -> None:
    hasher = hashing.VLLMChain("vllm/" + vector["algo"], vector["seed"])
    keys = vector["extra_keys_per_block"] or []
    got = []
    for i, block in enumerate(hashing.full_blocks(vector["tokens"], vector["block_size"])):
        got.append(hasher.next(block, extra_keys(keys[i] if i < len(keys) else None)).hex())
    assert got == vector["expected_hex"]


@pytest.mark.parametrize("vector", vectors("vllm_none_hash"), ids=lambda vector: vector["name"])
def test_vllm_none_hash_agrees_with_the_vectors(vector: dict) -> None:
    assert [hashing.VLLMChain("vllm/" + vector["algo"], vector["seed"]).digest.hex()] == vector["expected_hex"]


@pytest.mark.parametrize("vector", vectors("sglang_page_chain"), ids=lambda vector: vector["name"])
def test_sglang_chain_agrees_with_the_vectors(vector: dict) -> None:
    hasher = hashing.SGLangChain()
    size = vector["page_size"]
    tokens = vector["tokens"]
    assert [hasher.next(tokens[i : i + size]).hex() for i in range(0, len(tokens), size)] == vector["expected_hex"]


def test_checksum_vectors_agree_with_the_go_package() -> None:
    vectors = json.loads((VECTORS / "checksum_vectors.json").read_text())["vectors"]
    assert len(vectors) > 5
    for vector in vectors:
        index = np.arange(vector["bytes"], dtype=np.uint64)
        page = ((index * np.uint64(2654435761)) >> np.uint64(13)).astype(np.uint8)
        assert f"{hashing.page_checksum(page):016x}" == vector["sum"], vector["bytes"]


@given(st.integers(0, 200_000), st.integers(1, 255))
def test_checksum_covers_every_byte(size: int, flip: int) -> None:
    page = np.arange(size, dtype=np.uint8)
    before = hashing.page_checksum(page)
    if size:
        page[size // 2] ^= flip
        assert hashing.page_checksum(page) != before


@given(st.binary(min_size=0, max_size=80))
def test_block_hash(engine_hash: bytes) -> None:
    if not 16 <= len(engine_hash) <= 64:
        with pytest.raises(kvtier.InvalidError):
            hashing.block_hash(engine_hash)
        return
    block_hash = hashing.block_hash(engine_hash)
    assert len(block_hash) == 32
    assert (block_hash == engine_hash) == (len(engine_hash) == 32)


@given(st.lists(st.integers(0, 2**32 - 1), max_size=70), st.integers(1, 9))
def test_hashes_chain_over_full_blocks(tokens: list[int], block: int) -> None:
    hashes = hashing.hash_tokens(tokens, block)
    assert len(hashes) == len(tokens) // block
    assert hashing.hash_tokens(tokens[: len(hashes) * block], block) == hashes
    if hashes:
        other = [tokens[0] ^ 1, *tokens[1:]]
        assert not set(hashing.hash_tokens(other, block)) & set(hashes), "a block hash covers its whole prefix"
        assert hashing.hash_tokens(tokens, block, "another seed")[0] != hashes[0]


@given(st.lists(st.binary(min_size=31, max_size=33), max_size=5))
def test_pack(hashes: list[bytes]) -> None:
    if hashes and all(len(n) == 32 for n in hashes):
        assert types.pack_hashes(hashes) == b"".join(hashes)
    else:
        with pytest.raises(kvtier.InvalidError):
            types.pack_hashes(hashes)


@given(st.binary(max_size=120))
def test_random_packets_are_rejected(packet: bytes) -> None:
    try:
        _, entries = fdsocket.decode_extents(packet)
    except (kvtier.InvalidError, kvtier.IncompatibleError):
        return
    assert entries


@given(
    st.lists(
        st.tuples(st.integers(1, 1 << 31), st.sampled_from([1, 2]), st.integers(1, 1 << 20)), min_size=1, max_size=64
    )
)
def test_extents_frame(entries: list[tuple[int, int, int]]) -> None:
    entries = [(i, kind, units * 4096) for i, kind, units in entries]
    payload = struct.pack("<II", 9, len(entries)) + b"".join(struct.pack("<IIQ", *e) for e in entries)
    assert fdsocket.decode_extents(fdsocket.frame(fdsocket._EXTENTS, payload)) == (9, entries)
    with pytest.raises(kvtier.KvtierError):
        fdsocket.decode_extents(fdsocket.frame(fdsocket._EXTENTS, payload[:-1]))


@given(st.binary(max_size=200))
def test_random_status_details(status: bytes) -> None:
    detail = errors.status_detail(status)
    assert detail is None or isinstance(detail, types_pb2.ErrorDetail)


def test_every_error_code_has_an_exception() -> None:
    seen = set()
    for name, code in types_pb2.ErrorCode.items():
        if code == types_pb2.ERROR_CODE_UNSPECIFIED:
            continue
        error = errors.from_detail(types_pb2.ErrorDetail(code=code, message="fetch block 7"), "fetch")
        assert type(error) is not kvtier.KvtierError, name
        assert "fetch block 7" in str(error)
        seen.add(type(error))
    assert len(seen) == len(types_pb2.ErrorCode.items()) - 1
    assert isinstance(errors.from_detail(types_pb2.ErrorDetail(code=999)), kvtier.IncompatibleError)


def status_with(detail: types_pb2.ErrorDetail) -> bytes:
    """Encode a google.rpc.Status with one detail, independently of the library under test."""
    url = b"type.googleapis.com/kvtier.v1.ErrorDetail"
    packed = detail.SerializeToString()
    any_message = b"\x0a" + bytes([len(url)]) + url + b"\x12" + bytes([len(packed)]) + packed
    return b"\x08\x05" + b"\x12\x01x" + b"\x1a" + bytes([len(any_message)]) + any_message


def test_status_detail_round_trip() -> None:
    detail = types_pb2.ErrorDetail(code=types_pb2.ERROR_CODE_OVER_QUOTA, message="full")
    detail.retry_after.FromMilliseconds(250)
    got = errors.status_detail(status_with(detail))
    assert got == detail
    error = errors.from_detail(detail)
    assert isinstance(error, kvtier.OverQuotaError)
    assert error.retry_after == 0.25
    assert "raise its quota" in str(error), "the error must suggest a fix"


@given(st.lists(st.tuples(st.floats(0.001, 0.1), st.booleans(), st.booleans()), max_size=60))
def test_breaker_counts_only_on_time_ticks(ticks: list[tuple[float, bool, bool]]) -> None:
    breaker = CircuitBreaker(0.008)
    now = 0.0
    responses = 0
    responses_at_trip = 0
    silent_seconds = 0.0
    for gap, busy, responded in ticks:
        now += gap
        responses += responded
        was_open = breaker.open
        action = breaker.tick(now, int(busy), responses)
        silent_seconds = 0.0 if responded else silent_seconds + gap
        if action is BreakerAction.TRIP:
            assert not was_open
            responses_at_trip = responses
            assert silent_seconds >= (STALL_TICKS - 1) * 0.006  # a tick lasts at least 3/4 of the interval

        if action is BreakerAction.RESET:
            assert was_open
            assert responses > responses_at_trip, "only a new response may reset the breaker"
        assert breaker.open == ((was_open or action is BreakerAction.TRIP) and action is not BreakerAction.RESET)


def test_breaker_pings_trips_and_resets() -> None:
    breaker = CircuitBreaker(0.008)
    actions = [breaker.tick(i * 0.008, in_flight=1, responses=7) for i in range(8)]
    assert actions.index(BreakerAction.PING) < actions.index(BreakerAction.TRIP)
    assert breaker.open
    assert breaker.tick(1.0, in_flight=0, responses=8) is BreakerAction.RESET
    late_breaker = CircuitBreaker(0.008)
    assert {late_breaker.tick(i * 0.05, in_flight=1, responses=7) for i in range(50)} == {BreakerAction.NONE}, (
        "late ticks must not count toward opening the breaker"
    )


@given(st.lists(st.sampled_from([(RELEASE, 1), (RELEASE, 2), (REVOKED, 3), None]), max_size=40))
def test_mux_batches_all_notifications(items: list[tuple[str, int] | None]) -> None:
    mux = Mux(lambda message: None)
    for item in items:
        if item is None:
            mux.send(pb.AttachRequest(renew=pb.RenewRequest()), want_response=True)
        else:
            mux.post(item)

    mux.fail_all(kvtier.ClosedError("closed"), closing=True)
    sent = list(mux.requests())
    assert sum(r.HasField("renew") for r in sent) == items.count(None)
    for kind, ids in (
        (RELEASE, [i for r in sent for i in r.release.lease_ids]),
        (REVOKED, [i for r in sent for i in r.revoked.lease_ids]),
    ):
        assert ids == [item[1] for item in items if item is not None and item[0] == kind]
    with pytest.raises(kvtier.ClosedError):
        mux.call(pb.AttachRequest(), 1)


@given(st.integers(0, 1000), st.lists(st.integers(1, 400), max_size=10))
def test_budget_never_exceeds_limit(limit: int, sizes: list[int]) -> None:
    budget = _stream.Budget(limit)
    count, acquired = budget.acquire(sizes)
    assert acquired == sum(sizes[:count]) <= limit
    assert count == len(sizes) or acquired + sizes[count] > limit
    budget.release(acquired)
    assert budget.used == 0


def test_budget_release_from_finalizer_during_acquire() -> None:
    """Garbage collection can run on the thread that holds the lock, so `release` must not need it."""
    budget = _stream.Budget(100)
    counts = []
    budget.acquire([60])

    def sizes() -> Iterator[int]:
        yield 10
        budget.release(60)
        yield 10

    acquire_thread = threading.Thread(target=lambda: counts.append(budget.acquire(sizes())), daemon=True)
    acquire_thread.start()
    acquire_thread.join(20)
    assert counts == [(2, 20)]
    assert budget.used == 20


@given(st.integers(0, 40), st.integers(1, 4))
def test_pages_at(position: int, blocks_per_page: int) -> None:
    parts = (*LAYOUT.parts, kvtier.Part("wide", 4096, blocks_per_page=blocks_per_page))
    layout = types.Layout(**{**LAYOUT.__dict__, "parts": parts})
    assert layout.pages_at(position, 0b111) == 0b11 | (0b100 if (position + 1) % blocks_per_page == 0 else 0)


def test_wire_layout_has_every_field() -> None:
    layout = types.Layout(
        model="m",
        revision="r",
        dtype="d",
        kv_dtype="k",
        attention="gqa",
        layers=1,
        kv_heads=2,
        head_dim=3,
        engine_layout="e",
        engine_epoch=4,
        tensor_parallel=5,
        pipeline_parallel=6,
        context_parallel=7,
        isa="i",
        hash_algorithm="h",
        hash_seed="s",
        hash_lookahead=1,
        reshard_format="f",
        reshard_obstacle="o",
        block_tokens=8,
        parts=(kvtier.Part("p", 9, 10, 11, (0, 1)),),
    )
    wire = layout.to_proto()
    assert {f.name for f, _ in wire.ListFields()} == {f.name for f in types_pb2.Layout.DESCRIPTOR.fields}
    assert {f.name for f, _ in wire.parts[0].ListFields()} == {f.name for f in types_pb2.Part.DESCRIPTOR.fields}


def test_slot_reference_has_the_documented_form() -> None:
    slot = np.frombuffer(struct.pack("<IIQQQ", 3, 4096, 8192, 5, 6), SLOT)[0]
    assert slot.item() == (3, 4096, 8192, 5, 6)
    assert SLOT.itemsize == 32


def make_receiver(blocks: int) -> _stream._PageReceiver:
    """Return a receiver that has seen a header announcing the blocks."""
    receiver = _stream._PageReceiver(LAYOUT, 0, blocks, 0b11, types.Mode.PREFIX)
    header = pb.ReadPagesHeader(usable_blocks=blocks, tiers=bytes([2] * blocks), parts=[0b11])
    receiver.handle(pb.ReadPagesResponse(header=header))
    return receiver


def page_chunks(block: int, part: int, cut: int, corrupt: bool = False) -> list[pb.ReadPagesResponse]:
    """Return a page as two chunks, split at offset cut. With corrupt, the checksum does not match."""
    page = np.full(LAYOUT.parts[part].page_bytes, block + 1, np.uint8)
    checksum = hashing.page_checksum(page)
    if corrupt:
        page[7] ^= 1

    cuts = [0, cut, page.size]
    return [
        pb.ReadPagesResponse(
            chunk=pb.PageChunk(
                block=block, part=part, offset=a, data=page[a:b].tobytes(), page_bytes=page.size, checksum=checksum
            )
        )
        for a, b in itertools.pairwise(cuts)
    ]


@given(st.integers(1, 5), st.integers(1, 4095), st.none() | st.tuples(st.integers(0, 4), st.integers(0, 1)))
def test_corrupt_streamed_page_ends_prefix(blocks: int, cut: int, corrupted: tuple[int, int] | None) -> None:
    receiver = make_receiver(blocks)
    for block in range(blocks):
        for part in range(2):
            for chunk in page_chunks(block, part, cut, corrupted == (block, part)):
                receiver.handle(chunk)

    receiver.finish()
    lease = receiver.lease(_stream._BudgetShare(_stream.Budget(0), 0))
    has_corrupt_page = corrupted is not None and corrupted[0] < blocks
    assert lease.usable_blocks == (corrupted[0] if has_corrupt_page else blocks)
    assert [(s.block, s.reason) for s in lease.misses] == (
        [(corrupted[0], types.Reason.CORRUPT)] if has_corrupt_page else []
    )

    for row in range(lease.rows):
        assert (lease.page(row) == row + 1).all()
        assert (lease.page(row, 1) == row + 1).all()


@given(st.data())
def test_truncated_prefix_has_all_required_pages(data: st.DataObject) -> None:
    """A shorter prefix may need sliding-window or multi-block pages that the node did not send."""
    part_shapes = data.draw(st.lists(st.tuples(st.integers(0, 3), st.integers(1, 2)), min_size=1, max_size=3))
    parts = tuple(
        kvtier.Part(f"{i}", 4096, blocks_per_page, last_blocks)
        for i, (last_blocks, blocks_per_page) in enumerate(part_shapes)
    )
    layout = types.Layout(**{**LAYOUT.__dict__, "parts": parts})
    first = 2 * data.draw(st.integers(0, 2))
    blocks = 2 * data.draw(st.integers(1, 5))

    def required_pages(usable: int) -> set[tuple[int, int]]:
        """Return the (row, part) of every page that a prefix of this length needs."""
        rows = range(usable)
        rows_with_page = {
            i: [r for r in rows if (first + r + 1) % part.blocks_per_page == 0] for i, part in enumerate(parts)
        }
        return {
            (r, i)
            for i, page_rows in rows_with_page.items()
            for r in page_rows
            if r >= usable - (parts[i].last_blocks or usable)
        }

    # Send the pages that the full prefix needs, some of them with a wrong checksum.
    sent = required_pages(blocks)
    corrupted = data.draw(st.sets(st.sampled_from(sorted(sent)), max_size=3)) if sent else set()
    receiver = _stream._PageReceiver(layout, first, blocks, layout.all_parts, types.Mode.PREFIX)
    header = pb.ReadPagesHeader(usable_blocks=blocks, parts=[layout.all_parts])
    receiver.handle(pb.ReadPagesResponse(header=header))
    page = np.ones(4096, np.uint8)

    for block, part in sorted(sent):
        checksum = hashing.page_checksum(page) ^ ((block, part) in corrupted)
        chunk = pb.PageChunk(block=block, part=part, data=page.tobytes(), page_bytes=page.size, checksum=checksum)
        receiver.handle(pb.ReadPagesResponse(chunk=chunk))

    # The lease must be the longest prefix whose pages all arrived intact.
    receiver.finish()
    lease = receiver.lease(_stream._BudgetShare(_stream.Budget(0), 0))
    step = max(blocks_per_page for _, blocks_per_page in part_shapes)
    valid_lengths = [n for n in range(0, blocks + 1, step) if required_pages(n) <= sent - corrupted]
    assert (lease.usable_blocks, lease.rows) == (valid_lengths[-1], valid_lengths[-1])
    for row, part in required_pages(lease.usable_blocks):
        assert lease.page(row, part) is not None


@given(st.lists(st.integers(0, 7), max_size=10))
def test_out_of_order_chunks_are_rejected(order: list[int]) -> None:
    receiver = make_receiver(2)
    chunks = [chunk for block in range(2) for part in range(2) for chunk in page_chunks(block, part, 1000)]
    complete: set[int] = set()
    last = -1
    for index in order:
        starts_page = index % 2 == 0
        page = index // 2
        if page in complete or (not starts_page and last != index - 1):
            with pytest.raises(kvtier.InvalidError):
                receiver.handle(chunks[index])
            return
        receiver.handle(chunks[index])
        last = index
        if not starts_page:
            complete.add(page)


@given(st.binary(max_size=64))
def test_random_pages_are_refused(data: bytes) -> None:
    with pytest.raises(kvtier.InvalidError):
        make_receiver(1).handle(pb.ReadPagesResponse(chunk=pb.PageChunk(part=0, data=data, page_bytes=len(data))))


def test_tensor_without_torch_suggests_install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "torch", None)
    with pytest.raises(kvtier.KvtierError, match="install torch"):
        arrays.as_tensor(np.zeros(8, np.uint8), None, None)


def test_lease_interrupted_in_its_constructor_is_collected_quietly() -> None:
    LeaseState.__new__(LeaseState).__del__()


def test_pool_sets_up_each_thread_once() -> None:
    prepared: list[int] = []
    with start_pool(4, "test", lambda: prepared.append(threading.get_ident())) as threads:
        assert len(set(prepared)) == len(prepared) == 4
        assert threads.submit(threading.get_ident).result() in prepared


def test_pool_raises_if_the_setup_of_one_thread_fails() -> None:
    divisors = iter([1, 1, 0, 1])
    with pytest.raises(ZeroDivisionError):
        start_pool(4, "test", lambda: 1 / next(divisors))
