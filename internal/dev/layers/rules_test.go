package layers

import "slices"

const module = "github.com/starling-kv/starling"

// A layer is a folder with a rank. It may import only layers of a lower rank.
// Its subfolders belong to it and may import each other. But if one subfolder is
// listed as a layer, all of them must be.
type layer struct {
	path string
	rank int
	pure bool     // the layer may use no files, network, goroutines or global randomness
	only []string // if not nil, the layer may import only these layers and the standard library
}

var layers = slices.Concat(lowInternal, dataPath, highInternal, nodeAndPrograms)

// lowInternal holds the packages of internal/ that lie below the coordinator, and know nothing of requests.
var lowInternal = []layer{
	{path: "internal/base/wire", rank: 0, pure: true},
	{path: "internal/base/invariant", rank: 0, pure: true},
	{path: "internal/base/workerpool", rank: 0},
	{path: "internal/base/deadline", rank: 0},
	{path: "internal/base/bytesize", rank: 0},
	{path: "internal/base/writeclock", rank: 0},
	{path: "internal/base/duration", rank: 0, pure: true},
	{path: "internal/base/jsontext", rank: 0, pure: true},
	{path: "internal/base/linescan", rank: 0, pure: true},
	{path: "internal/base/shell", rank: 0, pure: true},
	{path: "internal/base/splitmix", rank: 0, pure: true},
	{path: "internal/dev/devcontrol", rank: 0},
	{path: "internal/netio/preauth", rank: 0},
	{path: "internal/netio/rawconn", rank: 0},
	{path: "internal/base/fairshare", rank: 0},
	{path: "internal/diagnostics/logqueue", rank: 0},
	{path: "internal/base/fdlimit", rank: 0},
	{path: "internal/base/notify", rank: 0},
	{path: "internal/base/keytable", rank: 0},
	{path: "internal/base/hostmemory", rank: 0},
	{path: "internal/base/hugepage", rank: 0},
	{path: "internal/dev/trials", rank: 0},
	{path: "internal/dev/releasedata", rank: 0},
	{path: "internal/dev/sampledata", rank: 0},
	{path: "internal/dev/docstest", rank: 0},
	{path: "internal/auth/bearer", rank: 0},
	{path: "internal/auth/secretfile", rank: 5},
	{path: "internal/diagnostics/background", rank: 5},
	{path: "internal/netio/tlsport", rank: 10},
	{path: "internal/netio/listener", rank: 10},
	{path: "internal/netio/delay", rank: 10},
	{path: "internal/base/budget", rank: 10},
	{path: "internal/tablesync", rank: 10, pure: true},
	{path: "internal/auth/secret", rank: 10, pure: true},
	{path: "internal/chunklist", rank: 10, pure: true},
	{path: "internal/release", rank: 25, pure: true},
	{path: "internal/index", rank: 25, pure: true},
	{path: "internal/diagnostics/trace", rank: 25},
	{path: "internal/bucket", rank: 30, pure: true},
	{path: "internal/auth/access", rank: 30, pure: true},
	{path: "internal/diagnostics/whatif", rank: 30, pure: true},
	{path: "internal/diagnostics/slowlog", rank: 30},
	{path: "internal/diagnostics/hotkeys", rank: 30},
	{path: "internal/pubsub", rank: 30},
	{path: "internal/diagnostics/repairlog", rank: 30},
	{path: "internal/exportfile", rank: 35, pure: true},
	{path: "internal/bucket/smalln", rank: 35, pure: true},
	{path: "internal/setting", rank: 35, pure: true},
	{path: "internal/reap/pledge", rank: 35, pure: true},
	{path: "internal/base/broadcast", rank: 40},
	{path: "internal/auth/audit", rank: 40},
	{path: "internal/session", rank: 40},
	{path: "internal/recovery", rank: 40},
	{path: "internal/reap", rank: 40},
	{path: "internal/rebalance", rank: 40},
	{path: "internal/rebalance/cleanup", rank: 40},
	{path: "internal/backup", rank: 40, pure: true},
	{path: "internal/backup/repository", rank: 50},
}

// dataPath holds the data types, the repair packages and the coordinator.
var dataPath = []layer{
	{path: "vclock", rank: 10, pure: true},
	{path: "merkle", rank: 10, pure: true},
	{path: "kv", rank: 20, pure: true},
	{path: "merkle/segment", rank: 25},
	{path: "ring", rank: 30, pure: true},
	{path: "hints", rank: 40},
	{path: "readrepair", rank: 40},
	{path: "antientropy", rank: 40},
	{path: "coordinator/internal/coordtest", rank: 40},
	{path: "coordinator/quorum", rank: 50, pure: true},
	{path: "coordinator/message", rank: 60, pure: true},
	{path: "coordinator/internal/fanout", rank: 70},
	{path: "coordinator/internal/read", rank: 80},
	{path: "coordinator/internal/list", rank: 90},
	{path: "coordinator/internal/write", rank: 90},
	{path: "coordinator/internal/procedure", rank: 93},
	{path: "coordinator/internal/home", rank: 100},
	{path: "coordinator", rank: 110},
	{path: "coordinator/scan", rank: 115},
	{path: "coordinator/txn", rank: 120},
	{path: "coordinator/atomicbatch", rank: 120},
	{path: "coordinator/wholekey", rank: 120},
	{path: "coordinator/collections", rank: 125},
}

// highInternal holds the packages of internal/ that are built on the coordinator or on parts of the node. Redis ranks above the HTTP
// API, the peer protocol and backups, so none of them can import it.
var highInternal = []layer{
	{path: "internal/recovery/quarantine", rank: 120},
	{path: "internal/link", rank: 120},
	{path: "internal/watch", rank: 120},
	{path: "internal/link/linkhttp", rank: 127},
	{path: "internal/link/setup", rank: 127},
	{path: "internal/tablesync/syncer", rank: 132},
	{path: "internal/backup/cluster", rank: 135},
	{path: "internal/backup/rewind", rank: 135},
	{path: "internal/bucket/migration", rank: 135},
	{path: "internal/index/unique", rank: 135},
	{path: "internal/bucket/smalln/tracker", rank: 135},
	{path: "internal/reap/pledge/keeper", rank: 135},
	{path: "internal/diagnostics/doctor", rank: 135, pure: true},
	{path: "internal/redis/costtest", rank: 140},
	{path: "internal/redis/hyperloglog", rank: 140, pure: true},
	{path: "internal/redis/lua", rank: 141},
	{path: "internal/redis/waitqueue", rank: 141, pure: true},
	{path: "internal/redis/proto", rank: 142, pure: true},
	{path: "internal/redis/roster", rank: 143},
	{path: "internal/redis/coroutine", rank: 143},
	{path: "internal/redis/command", rank: 143},
	{path: "internal/redis/keyspace", rank: 144},
	{path: "internal/redis/tracking", rank: 144},
	{path: "internal/redis/queues", rank: 144},
	{path: "internal/redis/monitor", rank: 144},
	{path: "internal/redis/datatypes", rank: 145},
	{path: "internal/redis/executor", rank: 146},
	{path: "internal/redis", rank: 147},
	{path: "internal/dev/devcluster", rank: 163},
	{path: "internal/dev/rig", rank: 166},
	{path: "internal/redis/resptest", rank: 170},
	{path: "internal/dev/typecheck", rank: 170, only: []string{}},
	{path: "internal/dev/layers", rank: 170, only: []string{"kv", "internal/dev/docstest"}},
}

// nodeAndPrograms holds the parts of a node, the clients, and the programs.
var nodeAndPrograms = []layer{
	{path: "node/internal/bufpool", rank: 0},
	{path: "node/internal/filewatch", rank: 0},
	{path: "node/console", rank: 0, pure: true},
	{path: "node/storage", rank: 130},
	{path: "node/transport", rank: 130},
	{path: "node/membership", rank: 130},
	{path: "node/peer", rank: 130},
	{path: "node/replica", rank: 130},
	{path: "node/api", rank: 130},
	{path: "node/certificate", rank: 130},
	{path: "node/backups", rank: 135},
	{path: "node/usage", rank: 135},
	{path: "node/usage/totals", rank: 135},
	{path: "node/internal/health", rank: 150},
	{path: "node/core", rank: 150},
	{path: "node/standby", rank: 155},
	{path: "node", rank: 160},
	{path: "client", rank: 160, only: []string{
		"kv", "internal/auth/secret", "internal/base/jsontext", "internal/auth/bearer", "internal/diagnostics/trace", "internal/base/writeclock",
		"client/clienttest",
	}},
	{path: "client/clienttest", rank: 160},
	{path: "bench", rank: 170},
	{path: "chaos", rank: 170},
	{path: "clients", rank: 170},
	{path: "docs/examples", rank: 170},
	{path: "cmd", rank: 180},
	{path: "node/growthtest", rank: 180},
}

// allowedPeers lists the imports that are allowed between layers of the same rank.
var allowedPeers = []struct{ from, to, why string }{
	{"client/clienttest", "client", "it returns a client for its test cluster"},
	{"client", "client/clienttest", "the examples, which are tests, run on that cluster"},
	{"chaos", "bench", "the timeline is drawn with the benchmark's chart code"},
	{"node/replica", "node/storage", "a replica applies requests to the store"},
	{"node/peer", "node/transport", "the peer protocol is sent in the transport's requests and replies"},
}

// A rule has a name and a reason or remedy, which are printed with each violation.
type rule struct {
	name, why string
}

var (
	unranked = rule{
		name: "folder without a rank",
		why:  "give it one in a table of internal/dev/layers/rules_test.go",
	}
	upward = rule{
		name: "upward import",
		why:  "imports run downward only: declare the small interface that you need, and let node join the two",
	}
	sideways = rule{
		name: "sideways import",
		why:  "layers of the same rank must not depend on each other: connect them in a higher layer",
	}
	standalone = rule{
		name: "forbidden import in a standalone layer",
		why:  "programs that import this layer must not inherit the server or its dependencies",
	}
	impureImport = rule{
		name: "I/O in a pure layer",
		why:  "pure code is tested without files, network or processes: pass its inputs as arguments",
	}
	goroutine = rule{
		name: "goroutine in a pure layer",
		why:  "start it in the calling layer, which can also wait for it",
	}
	globalRandom = rule{
		name: "global randomness in a pure layer",
		why:  "a run must replay from its seed: take a *rand.Rand or a func() uint64",
	}
	sleep = rule{
		name: "sleeping test",
		why:  "it is slow when it passes and flaky when it fails: wait for the event, or run in a testing/synctest bubble",
	}
	vagueName = rule{
		name: "package name that says nothing",
		why:  "name it after what it provides",
	}
	unfinished = rule{
		name: "marker of unfinished work",
		why:  "finish it, or open an issue",
	}
	tooLong = rule{
		name: "file over 800 lines",
		why:  "split it by subject",
	}
)

// maxFileLines is the most lines that a source file may have. Test files have no limit.
const maxFileLines = 800

// impurePackages are the standard packages that do I/O, which pure layers may not import.
var impurePackages = []string{"net", "net/http", "os", "os/exec", "os/signal", "os/user", "syscall"}

// seededNames are the names of math/rand that do not use its global generator.
var seededNames = []string{
	"ChaCha8", "New", "NewChaCha8", "NewPCG", "NewSource", "NewZipf", "PCG", "Rand", "Source", "Source64", "Zipf",
}

var vagueNames = []string{"common", "helper", "helpers", "misc", "util", "utils"}
