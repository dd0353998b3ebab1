package attach

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	kvtierv1 "github.com/kvtier/kvtier/proto/kvtier/v1"
)

// cpuCopyAdvice gives each cause and its cure.
var cpuCopyAdvice = map[kvtierv1.CpuCopyCause]string{
	kvtierv1.CpuCopyCause_CPU_COPY_CAUSE_SEALED: "the GPU driver refuses read-only memory, and this node seals it: " +
		"set writable-memory for the tenant, if it is configured, and restart the node without seal-memory",
	kvtierv1.CpuCopyCause_CPU_COPY_CAUSE_PAGE_TABLES: "the allowance for GPU page tables is spent: " +
		"raise the engine's page_table_bytes as its log says",
	kvtierv1.CpuCopyCause_CPU_COPY_CAUSE_DEVICE_MEMORY: "the GPU has no free memory for page tables: " +
		"lower the engine's --gpu-memory-utilization or --mem-fraction-static",
	kvtierv1.CpuCopyCause_CPU_COPY_CAUSE_DRIVER: "the GPU driver cannot register memory, which no setting cures: " +
		"see the engine's log",
	kvtierv1.CpuCopyCause_CPU_COPY_CAUSE_DISABLED: "registration is turned off: " +
		"set the engine's register_memory to true",
}

// CPUCopies counts a tenant's workers whose loads lack DMA for one cause.
type CPUCopies struct {
	Tenant  string
	Cause   kvtierv1.CpuCopyCause
	Workers int
}

// CauseName returns the cause as a metric label, such as "sealed".
func (c CPUCopies) CauseName() string {
	return strings.ToLower(strings.TrimPrefix(c.Cause.String(), "CPU_COPY_CAUSE_"))
}

func (c CPUCopies) String() string {
	return fmt.Sprintf(
		"the CPU copies loaded pages, which is slower than DMA, in %d of the workers of tenant %q, because %s",
		c.Workers,
		c.Tenant,
		cpuCopyAdvice[c.Cause],
	)
}

// SetCPUCopies records why the engine's loads lack DMA. A cause that this node does not know counts as
// the driver's.
func (a *Attachment) SetCPUCopies(cause kvtierv1.CpuCopyCause) {
	if cause != kvtierv1.CpuCopyCause_CPU_COPY_CAUSE_UNSPECIFIED && cpuCopyAdvice[cause] == "" {
		cause = kvtierv1.CpuCopyCause_CPU_COPY_CAUSE_DRIVER
	}
	a.cpuCopyCause.Store(int32(cause))
}

// CPUCopies returns what the attached engines have reported, in order of tenant and cause.
func (m *Manager) CPUCopies() []CPUCopies {
	workers := map[CPUCopies]int{}
	for _, a := range m.attachments.all() {
		if cause := a.cpuCopyCause.Load(); cause != 0 && a.Err() == nil {
			workers[CPUCopies{Tenant: a.caller.Tenant, Cause: kvtierv1.CpuCopyCause(cause)}]++
		}
	}

	out := slices.SortedFunc(maps.Keys(workers), func(a, b CPUCopies) int {
		return cmp.Or(cmp.Compare(a.Tenant, b.Tenant), cmp.Compare(a.Cause, b.Cause))
	})
	for i := range out {
		out[i].Workers = workers[out[i]]
	}
	return out
}
