package gpu

import "unsafe"

// AddrIn returns the device address of b if it is a subslice of m's CPU-visible memory.
func AddrIn(m Mem, b []byte) (Addr, bool) {
	whole := m.Bytes()
	if len(whole) == 0 || len(b) == 0 {
		return 0, false
	}
	first := uintptr(unsafe.Pointer(unsafe.SliceData(whole)))
	at := uintptr(unsafe.Pointer(unsafe.SliceData(b)))
	if at < first || at-first > uintptr(len(whole)-len(b)) || len(b) > len(whole) {
		return 0, false
	}
	return m.Addr() + Addr(at-first), true
}
