package servecmd

import (
	"testing"

	"go.uber.org/zap"
	"go.uber.org/zap/zaptest/observer"
)

func TestMemory(t *testing.T) {
	const mib = 1 << 20
	size := func(n byteSize) *byteSize { n *= mib; return &n }
	for _, tt := range []struct {
		name         string
		gomemlimit   string
		limit, cache *byteSize
		machine      uint64
		container    uint64
		nodes        int
		want         memoryBudget
		fails        bool
	}{
		{name: "defaults", want: memoryBudget{448 * mib, 224 * mib}},
		{name: "a large container", machine: 8192 * mib, container: 2048 * mib, want: memoryBudget{1024 * mib, 512 * mib}},
		{name: "a container beyond the machine", machine: 4096 * mib, container: 9000 * mib, want: memoryBudget{1024 * mib, 512 * mib}},
		{name: "a large machine", machine: 16384 * mib, want: memoryBudget{4096 * mib, 2048 * mib}},
		{name: "a small machine", machine: 1024 * mib, want: memoryBudget{448 * mib, 224 * mib}},
		{name: "four nodes", machine: 16384 * mib, nodes: 4, want: memoryBudget{1024 * mib, 512 * mib}},
		{name: "many nodes", machine: 16384 * mib, nodes: 50, want: memoryBudget{448 * mib, 224 * mib}},
		{name: "a small container", container: 300 * mib, want: memoryBudget{270 * mib, 135 * mib}},
		{name: "the flag overrides the container", limit: size(512), container: 300 * mib, want: memoryBudget{512 * mib, 256 * mib}},
		{name: "no limit", limit: size(0), container: 300 * mib, want: memoryBudget{0, 224 * mib}},
		{name: "GOMEMLIMIT includes the cache", gomemlimit: "150MiB", want: memoryBudget{150 * mib, 38 * mib}},
		{name: "GOMEMLIMIT overrides the flag", gomemlimit: "1GiB", limit: size(300), want: memoryBudget{1024 * mib, 512 * mib}},
		{name: "GOMEMLIMIT is off", gomemlimit: "off", container: 300 * mib, want: memoryBudget{0, 224 * mib}},
		{name: "GOMEMLIMIT caps an explicit cache size", gomemlimit: "150MiB", cache: size(200), want: memoryBudget{150 * mib, 75 * mib}},
		{name: "the container caps an explicit cache size", cache: size(200), container: 200 * mib, want: memoryBudget{180 * mib, 90 * mib}},
		{name: "the heap has priority over the cache", limit: size(100), want: memoryBudget{100 * mib, 0}},
		{name: "no cache", cache: size(0), want: memoryBudget{448 * mib, 0}},
		{name: "a cache of more than half", limit: size(300), cache: size(200), fails: true},
	} {
		c := &ServeCmd{resourceFlags: resourceFlags{MemoryLimit: tt.limit, RecordCache: tt.cache}, DevNodes: tt.nodes}
		got, err := c.planMemory(func(string) string { return tt.gomemlimit }, hostMemory{tt.machine, tt.container})
		if got.limit/mib != tt.want.limit/mib || got.cache/mib != tt.want.cache/mib || (err != nil) != tt.fails {
			t.Errorf("%s: %d and %d MiB, %v; want %d and %d", tt.name, got.limit/mib, got.cache/mib, err, tt.want.limit/mib, tt.want.cache/mib)
		}
	}
}

func TestWarnsOfUnreachableMemoryLimit(t *testing.T) {
	const limit = 448 << 20
	for host, want := range map[hostMemory]string{
		{}:                                     "",
		{machine: 2 * limit, container: limit}: "",
		{machine: limit / 2}:                   "the machine has",
		{machine: limit / 2, container: limit}: "the machine has",
		{machine: limit, container: limit / 2}: "the container has",
		{container: limit / 2}:                 "the container has",
	} {
		core, logs := observer.New(zap.WarnLevel)
		host.warnIfExceeded(zap.New(core), limit)
		if warned := logs.FilterMessageSnippet(want).Len() > 0; warned != (want != "") {
			t.Errorf("%+v: logged %v, want %q", host, logs.All(), want)
		}
	}
}

func TestThreads(t *testing.T) {
	for _, tt := range []struct{ proposed, processors, usual, compacting int }{{1, 1, 2, 2}, {2, 2, 2, 4}, {16, 16, 16, 32}, {2, 16, 2, 2}} {
		if usual, compacting := threadCounts(tt.proposed, tt.processors); usual != tt.usual || compacting != tt.compacting {
			t.Errorf("%+v: %d and %d", tt, usual, compacting)
		}
	}
}

func TestByteSize(t *testing.T) {
	for text, want := range map[string]byteSize{"0": 0, "4096B": 4096, "1048576": 1 << 20, "4MiB": 4 << 20, "1 GiB": 1 << 30, "5MB": 5e6} {
		var got byteSize
		if err := got.UnmarshalText([]byte(text)); err != nil || got != want {
			t.Errorf("%q = %d, %v; want %d", text, got, err, want)
		}
	}
}
