package gpu

import "unsafe"

// AddrIn returns the device address of b if it is a subslice of m's CPU-visible memory.
func AddrIn(m Mem, b []byte) (Addr, bool) {
	mapped := m.Bytes()
	if len(mapped) == 0 || len(b) == 0 {
		return 0, false
	}
	base := uintptr(unsafe.Pointer(unsafe.SliceData(mapped)))
	addr := uintptr(unsafe.Pointer(unsafe.SliceData(b)))
	if addr < base || addr-base > uintptr(len(mapped)-len(b)) || len(b) > len(mapped) {
		return 0, false
	}
	return m.Addr() + Addr(addr-base), true
}
