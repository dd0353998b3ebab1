"""The rules of the check for NaN. engine_vllm_nans.py tests them with PyTorch's types and in an engine."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import pytest

from kvtier._integration.jobs import SaveJob
from kvtier._integration.nans import Field, Findings, PageCheck, RequestFault, describe_coverage

HASHES = [bytes([letter]) for letter in b"abcdefgh"]


@pytest.mark.parametrize(
    ("findings", "row", "count", "discards"),
    [
        pytest.param(Findings(new=0b1111, written=0b1111), 0, 4, b"abcd", id="the whole job"),
        pytest.param(Findings(new=0b1111, written=0b1111), 2, 2, b"cd", id="earlier blocks stay"),
        pytest.param(Findings(new=0b1010, written=0b1111), 0, 2, b"bd", id="other requests' blocks stay"),
        pytest.param(Findings(new=0b1111, written=0b0011), 1, 3, b"b", id="withheld blocks are only counted"),
        pytest.param(Findings(faulty=0b0110, new=0b1100), 1, 3, b"", id="a faulty block counts once, new or not"),
        pytest.param(Findings(new=0b1111, written=0b1111), 6, 0, b"", id="a fault after the job"),
    ],
)
def test_cost_of_a_fault(findings: Findings, row: int, count: int, discards: bytes) -> None:
    assert findings.count_from(row) == count
    assert b"".join(findings.discards_from(row, HASHES[:4])) == discards


@pytest.mark.parametrize(("faulty", "first"), [(0, -1), (0b1, 0), (0b10100, 2), (1 << 100, 100)])
def test_first_fault(faulty: int, first: int) -> None:
    assert Findings(faulty).first_fault == first


def test_findings_of_ranks_are_united() -> None:
    assert Findings(0x003, 0x030, 0x300) | Findings(0x006, 0x060, 0x600) == Findings(0x007, 0x070, 0x700)


def test_request_loses_each_block_once_from_its_earliest_fault() -> None:
    fault = RequestFault()

    def save(first: int, findings: Findings) -> tuple[int | None, int, bytes]:
        count, discards = fault.on_saved("request", SaveJob(0, first, HASHES[first : first + 2], {}), findings)
        return fault.block, count, b"".join(discards)

    assert save(0, Findings(new=0b11, written=0b11)) == (None, 0, b"")
    assert save(2, Findings(faulty=0b10, new=0b11, written=0b11)) == (3, 1, b"d")

    # Later jobs depend on the faulty block, whatever their own pages hold.
    assert save(4, Findings(new=0b01, written=0b11)) == (3, 1, b"e")
    assert save(6, Findings(faulty=0b10, new=0b11, written=0b01)) == (3, 2, b"g")

    # A retry finds an earlier fault, which costs blocks of jobs that have long finished.
    block, _, discards = save(0, Findings(faulty=0b10))
    assert (block, discards) == (1, b"bc")


@dataclass(frozen=True)
class DType:
    """What the check uses of a torch.dtype."""

    name: str
    itemsize: int

    def __str__(self) -> str:
        return f"torch.{self.name}"


FLOAT16 = DType("float16", 2)


def addresses(pages: np.ndarray) -> np.ndarray:
    return pages.ctypes.data + pages.strides[0] * np.arange(len(pages))


# BF16 and E5M2 are the upper halves of types that numpy has.
@pytest.mark.parametrize(
    ("dtype", "wider"),
    [(DType("float32", 4), 4), (DType("bfloat16", 2), 4), (FLOAT16, 2), (DType("float8_e5m2", 1), 2)],
    ids=str,
)
def test_nan_is_a_fault_and_so_is_infinity_in_attention(dtype: DType, wider: int) -> None:
    shift = 8 * (wider - dtype.itemsize)
    infinities = np.array([np.inf, -np.inf], f"f{wider}").view(f"u{wider}") >> shift
    patterns = np.concatenate([infinities - 1, infinities, infinities + 1])
    values = (patterns << shift).view(f"f{wider}")
    pages = patterns.astype(f"u{dtype.itemsize}")

    for kind, expected in ((Field.attention, ~np.isfinite(values)), (Field.recurrent_matrix, np.isnan(values))):
        check = PageCheck([(dtype.itemsize, kind(dtype, dtype.itemsize))])
        assert check.find_faults(addresses(pages)).tolist() == expected.tolist()


def test_e4m3_has_two_nans_and_no_infinity() -> None:
    pages = np.arange(256, dtype=np.uint8)
    for kind in (Field.attention, Field.recurrent_matrix):
        check = PageCheck([(1, kind(DType("float8_e4m3fn", 1), 1))])
        assert pages[check.find_faults(addresses(pages))].tolist() == [0x7F, 0xFF]


def test_only_known_fields_are_searched() -> None:
    layers = [  # of four numbers each, with an x for those that count
        ("xxxx", Field.attention(FLOAT16, 8)),
        ("xxxx", Field.attention(FLOAT16, 8)),
        ("....", None),
        ("xxxx", Field.attention(FLOAT16, 8)),
        (".xx.", Field.recurrent_matrix(FLOAT16, 4, start=2)),
        (".x.x", Field("rows", FLOAT16, 2, start=2, rows=2, row_stride=4)),
        ("....", Field.attention(DType("int16", 2), 8)),
        ("....", Field.attention(FLOAT16, 10)),  # larger than its layer
    ]
    check = PageCheck((8, field) for _, field in layers)
    searched = "".join(marks for marks, _ in layers)
    pages = np.diag(np.full(len(searched), np.nan, np.float16))

    # Staging pages come in any order, with gaps.
    shuffled = np.random.default_rng(0).permutation(len(pages))
    for batch in np.split(shuffled, 2):
        assert check.find_faults(addresses(pages)[batch]).tolist() == [searched[i] == "x" for i in batch]

    assert describe_coverage([check, check]) == "attention and recurrent matrices and rows (10 of 16 buffers)"
    assert describe_coverage([PageCheck([(8, None)])]) == "nothing"
