package main

// hollowPatches make a daemon that neither copies, hashes, reads, writes nor sends page bytes. Its RAM and its
// segment files stay sparse, and all else is real.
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
	{"tier/nvme/disk.go", "WriteAt(bufs [][]byte, offset int64) error {", "$0 return nil;"},
	{"tier/nvme/disk.go", "func (f *diskFile) Sync() error {", "$0 return nil;"},
	{
		"server/cluster/remote.go",
		"sink.fetch(ctx, n.pages, &req)",
		"for i := range pages { done(i, 1, nil) }",
	},
	{"tier/lock.go", "l.costSinceAcquire = 0", "$0; hollow.BeginHold()"},
	{"tier/lock.go", "l.Mutex.Unlock()", "hollow.EndHold(); $0"},
	{
		"cmd/kvtier/serve.go",
		"if err := doctor.Preflight(ctx, *c, log); err != nil",
		`hollow.ReportHolds(c.Socket + ".holds"); $0 && false`,
	},
}
