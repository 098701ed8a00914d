package proclimit

import (
	"cmp"
	"syscall"
	"testing"
	"testing/fstest"
)

const (
	mountV1 = "40 36 0:36 /pods /cg rw shared:1 - cgroup cgroup rw,cpu,memory\n"
	mountV2 = "46 36 0:42 / /cg rw - cgroup2 cgroup2 rw\n"
)

func procFiles(cgroup, mounts string) fstest.MapFS {
	return fstest.MapFS{
		"proc/meminfo":        {Data: []byte("MemTotal:   100 kB\n")},
		"proc/self/status":    {Data: []byte("VmSize:\t 30 kB\nVmData:\t 12 kB\n")},
		"proc/self/cgroup":    {Data: []byte(cgroup)},
		"proc/self/mountinfo": {Data: []byte(mounts)},
	}
}

func TestLinuxMemoryUsesLowestLimit(t *testing.T) {
	t.Parallel()
	const v1, v2, physical = "4:cpu,memory:/pods/a\n0::/\n", "0::/pods/a\n", 100 << 10
	for name, c := range map[string]struct {
		cgroup, mounts, file, content string
		rlimits                       map[int]int64
		want                          int64
	}{
		"physical memory":  {want: physical},
		"v2":               {v2, mountV2, "pods/a/memory.max", "7\n", nil, 7},
		"v2 without limit": {v2, mountV2, "pods/a/memory.max", "max\n", nil, physical},
		"v2 parent":        {v2, mountV2, "pods/memory.high", "7\n", nil, 7},
		"v2 sibling":       {v2, mountV2, "pods/b/memory.max", "7\n", nil, physical},
		"v2 namespace":     {"0::/\n", mountV2, "memory.max", "7\n", nil, 7},
		"v1":               {v1, mountV1, "a/memory.limit_in_bytes", "7\n", nil, 7},
		"v1 parent":        {v1, mountV1, "memory.limit_in_bytes", "7\n", nil, 7},
		"v1 hidden parent": {v1, mountV1, "a/memory.stat", "rss 1\nhierarchical_memory_limit 7\n", nil, 7},
		"RLIMIT_AS":        {rlimits: map[int]int64{syscall.RLIMIT_AS: 50 << 10}, want: 30 << 10},
		"RLIMIT_DATA":      {rlimits: map[int]int64{syscall.RLIMIT_DATA: 50 << 10}, want: 48 << 10},
	} {
		root := procFiles(c.cgroup, c.mounts)
		root["cg/"+c.file] = &fstest.MapFile{Data: []byte(c.content)}
		rlimit := func(resource int) int64 { return cmp.Or(c.rlimits[resource], Unlimited) }

		if got := linuxMemory(root, rlimit, 10<<10); got != c.want {
			t.Errorf("%s: linuxMemory = %d, want %d", name, got, c.want)
		}
	}
}

func FuzzCgroupMemory(f *testing.F) {
	f.Add("0::/a\n", mountV2, "max")
	f.Add("4:memory:/pods/../a\n", mountV1, "-1")
	f.Fuzz(func(t *testing.T, cgroup, mounts, limit string) {
		root := procFiles(cgroup, mounts)
		root["cg/memory.max"] = &fstest.MapFile{Data: []byte(limit)}
		if got := cgroupMemory(root); got <= 0 {
			t.Errorf("cgroupMemory = %d, want a positive limit", got)
		}
	})
}
