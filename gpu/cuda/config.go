package cuda

// Config selects the device to open.
type Config struct {
	// Library is the path of the driver library (default: libcuda.so.1 on the loader's path).
	Library string
	// Ordinal is the CUDA device ordinal in this process.
	Ordinal int
}

// Report holds the diagnostics from Probe.
type Report struct {
	DriverVersion int      // API version, such as 12080; 0 if unknown
	Missing       []string // entry points that this package needs and the driver lacks
	BatchCopies   bool     // cuMemcpyBatchAsync is available
	Devices       []DeviceReport
}

// DeviceReport describes one device.
type DeviceReport struct {
	Ordinal           int
	Name              string
	UUID              [16]byte
	TotalBytes        int64
	ComputeCapability string // such as "9.0"
	ComputeUnits      int    // multiprocessors
	PCIAddress        string // as in /sys/bus/pci/devices
	VMM               bool   // supports the virtual memory management API
	PosixFD           bool   // pools can be exported as descriptors
	BatchCopies       bool   // cuMemcpyBatchAsync is used
	Peers             []bool // peer access, by ordinal
}
