#include "textflag.h"

// func streamCopy(dst, private, src *byte, n int)
TEXT ·streamCopy(SB), NOSPLIT, $0-32
	MOVQ dst+0(FP), DI
	MOVQ private+8(FP), DX
	MOVQ src+16(FP), SI
	MOVQ n+24(FP), CX

loop:
	PREFETCHT0 2048(SI)
	VMOVDQU    (SI), Y0
	VMOVDQU    32(SI), Y1
	VMOVNTDQ   Y0, (DI)
	VMOVNTDQ   Y1, 32(DI)
	VMOVDQU    Y0, (DX)
	VMOVDQU    Y1, 32(DX)
	ADDQ       $64, SI
	ADDQ       $64, DI
	ADDQ       $64, DX
	SUBQ       $64, CX
	JG         loop

	SFENCE
	VZEROUPPER
	RET
