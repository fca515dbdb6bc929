package servecmd

import "time"

// The types in this file hold the settings of a node. Each type is one section of serve --help and of docs/reference/configuration.md.
// A help text ends in "Default: ..." if the default is not a constant. Each setting declares its scope in internal/setting.

type nodeFlags struct {
	Config string `name:"config" type:"path" placeholder:"FILE" help:"TOML file with any of the other settings."`

	Name string `placeholder:"NAME" help:"Name of this node. It must be unique in the cluster, and must never change."`
	Dir  string `type:"path" placeholder:"DIR" help:"Data directory. Default: ./starling-data, unless a name, seeds or a secret are set."`

	Zone   string `placeholder:"NAME" help:"Failure domain of this node, such as a rack or a data center."`
	Weight uint32 `default:"1" help:"This node's share of the data, relative to the weights of the other nodes."`

	ShutdownDelay time.Duration `default:"0s" help:"Keep serving for this long after SIGTERM, until load balancers stop sending requests."`
}

type networkFlags struct {
	Listen string `default:"${listen}" help:"Address of the client port (HTTP and HTTPS)."`
	Admin  string `default:"127.0.0.1:8801" help:"Address of the admin port, for admin commands, metrics and the console."`
	Peer   string `default:"127.0.0.1:8901" help:"Address for requests from other nodes."`
	Gossip string `default:"127.0.0.1:9001" help:"Address for membership gossip (TCP and UDP)."`

	AdvertiseHost  string   `placeholder:"HOST" help:"Host at which others reach this node. Default: the host of --peer."`
	AdvertisePorts []string `placeholder:"REACHED:LISTENED" help:"External ports of this node: 18701:8701 if 18701 is mapped to 8701."`
}

//nolint:lll // a tag cannot be wrapped
type membershipFlags struct {
	Seeds []string `placeholder:"HOST:PORT" help:"Gossip addresses of one or more other nodes."`

	Bootstrap  bool `help:"Create a new cluster, unless this node already belongs to one. Set it on exactly one node."`
	Expect     int  `default:"1" placeholder:"NODES" help:"With --bootstrap: wait for this many nodes, including this one. With --seeds: at least 2."`
	Partitions int  `default:"1024" help:"With --bootstrap: number of partitions, a power of two."`

	Join string `enum:"auto,manual" default:"auto" help:"When to join: auto (once all members are up) or manual (on starling cluster join)."`

	RejoinEmpty bool `help:"If the data directory is empty, replace the member that has this node's name, once that member is down."`

	Standby        string `placeholder:"REPO" help:"Run as a standby that follows this backup repository: a directory, or s3://BUCKET/PREFIX."`
	StandbyKeyFile string `type:"path" placeholder:"FILE" help:"Private age key of the standby's repository, if that is encrypted."`

	StandbyAddressingStyle string `enum:"auto,path,virtual" default:"auto" help:"How a standby addresses S3: auto, path or virtual."`
}

type protectionFlags struct {
	SecretFile string `type:"path" placeholder:"FILE" help:"File with the cluster secret, in hex or base64. Or set STARLING_SECRET."`

	Access string `enum:",open,closed" default:"" help:"Who needs a token: all clients (closed) or none (open). Default: other machines."`

	TLSCert string `name:"tls-cert" type:"path" placeholder:"FILE" help:"PEM certificate for HTTPS. Default: one signed by the cluster's CA."`
	TLSKey  string `name:"tls-key" type:"path" placeholder:"FILE" help:"Private key for --tls-cert. Both files are reloaded when they change."`

	AllowedHosts []string `placeholder:"NAME" help:"Host names for the certificate, and for browsers without a token; * for any."`
	CORSOrigins  []string `name:"cors-origins" help:"Web origins allowed to call this node, such as https://shop.example; * for any."`
}

type defaultsFlags struct {
	DefaultN int           `default:"3" help:"Replication factor: the number of replicas of each key."`
	DefaultR string        `default:"quorum" help:"Read quorum: how many replicas a read waits for."`
	DefaultW string        `default:"quorum" help:"Write quorum: how many replicas a write waits for."`
	Timeout  time.Duration `default:"5s" help:"Time limit for a request."`

	Durability string `enum:"sync,async" default:"sync" help:"When a replica acknowledges a write: after fsync (sync) or before (async)."`
}

type redisFlags struct {
	Redis     string `placeholder:"HOST:PORT" help:"Address of the Redis port, such as 127.0.0.1:6379. Default: off."`
	RedisMode string `enum:"standalone,cluster" default:"standalone" help:"Act as one Redis (standalone) or as Redis Cluster (cluster)."`

	RedisBuckets     []string `placeholder:"NAME" help:"Buckets for Redis databases 0, 1 and so on. Default: the buckets above."`
	RedisDurability  string   `enum:",sync,async" default:"" help:"Durability for Redis clients: sync or async. Default: --durability."`
	RedisConnections uint32   `default:"10000" help:"Maximum number of Redis connections to this node."`

	RedisAdvertiseHost string `placeholder:"HOST" help:"Host at which Sentinel and cluster clients reach this node. Default: automatic."`
	RedisSentinel      string `placeholder:"HOST:PORT" help:"Address of a separate Sentinel port, in standalone mode. Default: off."`
	RedisSentinelName  string `placeholder:"NAME" help:"Master name for Sentinel clients, in standalone mode. Default: mymaster."`

	RedisMemory byteSize `default:"64MiB" help:"Memory limit for commands, replies and pub/sub messages. It does not limit stored data."`
}

//nolint:lll // a tag cannot be wrapped
type resourceFlags struct {
	MemoryLimit *byteSize `placeholder:"SIZE" help:"Soft memory limit for the process; 0 for none. GOMEMLIMIT overrides it. Default: a quarter of the machine's memory or half of the container's, and at least 448MiB if that fits."`
	RecordCache *byteSize `placeholder:"SIZE" help:"Part of the memory limit that caches records. It can be at most half; 0 turns the cache off. Default: half of the limit, but leaving at least 112MiB."`

	MaxValue byteSize `default:"4MiB" help:"Maximum size of a value, up to 16MiB."`
	MinFree  byteSize `default:"0" help:"Reject writes below this much free disk space. 0 means 2% of the disk, up to 8 GiB. The engine's own minimum also applies."`

	MaxConnections uint32 `default:"8192" help:"Maximum open connections on each HTTP port. Every watcher holds one."`

	Compression string `enum:"on,off" default:"on" help:"Whether to compress new values on disk: on or off."`
}

//nolint:lll // a tag cannot be wrapped
type repairFlags struct {
	ExchangeEvery time.Duration `default:"30s" help:"Interval between anti-entropy rounds with each other node."`
	ScrubEvery    time.Duration `default:"24h" help:"Interval between scrubs, which read the whole disk and repair damaged records."`
	ReapEvery     time.Duration `default:"1m" help:"Interval between rounds of tombstone garbage collection."`

	ReapAfter *time.Duration `placeholder:"DURATION" help:"Keep tombstones for this long, unless their bucket sets reap_after. A change feed client that is offline for longer starts over. Default: 48h, but 5m in new Redis databases."`
}

// These periods apply if the operator does not set reap-after. Job queues leave several tombstones per job, so Redis
// databases keep theirs only slightly longer than retries need them.
const (
	defaultReapAfter      = 48 * time.Hour
	defaultRedisReapAfter = 5 * time.Minute
)

func (f *repairFlags) resolveReapAfter() time.Duration {
	if f.ReapAfter == nil {
		return defaultReapAfter
	}
	return *f.ReapAfter
}

type loggingFlags struct {
	LogLevel  string `enum:"debug,info,warn,error" default:"info" help:"Log level: debug, info, warn or error."`
	LogFormat string `enum:"json,console" default:"json" help:"Log format: json or console."`

	SlowlogThreshold time.Duration `default:"100ms" help:"Record requests that take at least this long in the slow log."`

	TraceExportRate int `default:"100" help:"Most traces per second for OpenTelemetry. Those with a traceparent count separately."`

	TraceExportKeys string `enum:"on,off" default:"off" help:"Whether the traces for OpenTelemetry include the names of keys: on or off."`
}
