package main

// hollowPatches make a daemon that neither copies, hashes, reads nor writes page bytes. Its RAM and its
// segment files stay sparse, and all else is real. Either scalePatches or loadPatches complete them.
var hollowPatches = []patch{
	{"paging/checksum.go", "func Checksum(page []byte) uint64 {", "$0 return 1;"},
	{"paging/checksum.go", "func CopyChecksum(dst, src []byte) uint64 {", "$0 return 1;"},
	{"paging/shm/memory.go", "func (m *Memory) Populate(ctx context.Context) error {", "$0 return nil;"},
	{"tier/ram/arena.go", "func (c *Config) checkMemory(bytes int64) error {", "$0 return nil;"},
	{"tier/nvme/disk.go", "if st.Blocks == 0 {", "if true {"},
	{"tier/nvme/disk.go", "unix.Fallocate(f.fd, 0, 0, bytes)", "unix.EOPNOTSUPP"},
	{"tier/nvme/disk.go", "type diskVolume struct {", "$0 disk hollow.Disk;"},
	{"tier/nvme/disk.go", "type diskFile struct {", "$0 disk *hollow.Disk;"},
	{"tier/nvme/disk.go", "return &diskFile{", "$0 disk: &v.disk,"},
	{"tier/nvme/disk.go", "ReadAt(bufs [][]byte, offset int64) error {", "$0 f.disk.Read(bufs); return nil;"},
	{"tier/nvme/disk.go", "WriteAt(bufs [][]byte, offset int64) error {", "$0 f.disk.Write(bufs); return nil;"},
	{"tier/nvme/disk.go", "func (f *diskFile) Sync() error {", "$0 return nil;"},
	{
		"cmd/kvtier/serve.go",
		"if err := doctor.Preflight(ctx, *c, log); err != nil",
		`hollow.ReportHolds(c.Socket + ".holds"); hollow.FollowRates(c.Socket + ".rates"); $0 && false`,
	},
}

// scalePatches are for make bench-scale. Pages from peers arrive at once, and the tier's lock is timed.
var scalePatches = []patch{
	{
		"server/cluster/remote.go",
		"sink.fetch(ctx, n.pages, &req)",
		"for i := range pages { done(i, 1, nil) }",
	},
	{"tier/lock.go", "l.costSinceAcquire = 0", "$0; hollow.BeginHold()"},
	{"tier/lock.go", "l.Mutex.Unlock()", "hollow.EndHold(); $0"},
}

// loadPatches are for make bench-load. The transport runs, but sends only the headers of pages, each when a
// throttled link would have sent its bytes.
var loadPatches = []patch{
	{"tier/internal/buffers/buffers.go", "shm.AlignedBytes(", "hollow.Buffer(shm.AlignedBytes, "},
	{"tier/arena/arena.go", "incrementGenerations(offset uint64, bytes int64) {", "$0 bytes = paging.UnitBytes;"},
	{"tier/ram/arena.go", "clear(m.Bytes()[offset:][:bytes])", ""},
	{"server/cluster/transport/upload.go", "bytes := u.batch.pageBytes", "$0; hollow.Send(bytes)"},
	{"server/cluster/transport/upload.go", "len(piece) >= minSpliceBytes", "false"},
	{"server/cluster/transport/upload.go", "b.out = append(b.out, piece)", ""},
	{"server/cluster/transport/download.go", "p *batchPage, n uint32) error {", "$0 p.received += n; return nil;"},
	{"server/cluster/transport/download.go", "sum := p.hasher.Sum64()", "sum := p.sum"},

	// Capacities, rates and a fetch's chunk have their real size, but pages have 80 MiB, to save CPU time. A
	// disk's queue takes eight pages however large they are, which is about 32 times its usual bytes. The other
	// limits on I/O in flight grow alike, so that reads, writes and peers keep their shares of a disk. So do
	// staging, and the extents of RAM, of which 6% would otherwise be too small for a page.
	{"tier/ram/config.go", "maxDefaultStaging     =", scaled},
	{"tier/ram/config.go", "maxDefaultExtentBytes =", scaled},
	{"tier/writeback.go", "maxBatchBytes  =", scaled},
	{"tier/nvme/pacer.go", "bytesPerWrite =", scaled},
	{"tier/nvme/pacer.go", "writeChunkBytes =", scaled},
	{"server/config/links.go", "BytesPerPeer() int64 {\n\treturn", scaled},
	{"server/cluster/pool.go", "maxSpillBytes  =", scaled},
	{"server/cluster/transport/config.go", "defaultPeerBytes := max(", scaled},
	{"server/cluster/transport/frame.go", "framePageBytes        =", scaled},
	{"server/cluster/transport/frame.go", "maxBatchBytes         =", scaled},
}

// scaled multiplies the limit that follows an anchor.
const scaled = "$0 32 *"
