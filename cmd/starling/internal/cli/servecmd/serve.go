package servecmd

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"sync"
	"time"

	"github.com/alecthomas/kong"
	"github.com/coreos/go-systemd/v22/daemon"
	"go.uber.org/zap"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/coordinator/quorum"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/backup/repository"
	"github.com/starling-kv/starling/internal/base/bytesize"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/reap"
	"github.com/starling-kv/starling/internal/redis"
	"github.com/starling-kv/starling/node"
	"github.com/starling-kv/starling/node/api"
)

// ServeCmd implements starling serve.
type ServeCmd struct {
	nodeFlags       `group:"node"`
	networkFlags    `group:"network"`
	membershipFlags `group:"membership"`
	protectionFlags `group:"protection"`
	defaultsFlags   `group:"defaults"`
	redisFlags      `group:"redis"`
	resourceFlags   `group:"resources"`
	repairFlags     `group:"repair"`
	loggingFlags    `group:"logging"`

	PlainPeers    bool `hidden:"" help:"Do not use TLS between nodes. For benchmarks only."`
	ExitWithStdin bool `hidden:"" help:"Exit when standard input is closed."`

	DevSocket string `hidden:"" help:"Control socket of starling dev, through which the console stops and starts nodes."`
	DevFaults string `hidden:"" help:"File in which starling dev lists network partitions and delays."`

	DevLatency time.Duration `hidden:"" help:"Round-trip time to add between zones, for starling dev."`
	DevNodes   int           `hidden:"" help:"Number of nodes that share the default memory limit, for starling dev."`

	hasIdentity      bool // whether the user gave a name, a directory, seeds or a secret
	unknownVariables []unknownVariable
	file             loadedFile
}

// The non-default values of --durability, --join and --access.
const (
	durabilityAsync = "async"
	joinManual      = "manual"
)

// Help returns the long description that --help prints for the command.
func (*ServeCmd) Help() string {
	return `Without a name, a directory, seeds or a secret, the node forms a single-node cluster and stores
its data in ./starling-data. A node that has run before reads its name, and any secret that was
generated for it, from its directory.

Each setting is available as a flag (--default-n=3), an environment variable
(STARLING_DEFAULT_N=3) and a key in the configuration file (default-n = 3). Flags override
variables, and both override the file.

Examples:
  starling serve
  starling serve --name n1 --dir /var/lib/starling --secret-file /etc/starling/secret --bootstrap --expect 3
  starling serve --config /etc/starling/node.toml`
}

// BeforeResolve is a kong hook that adds the configuration file, if there is one, as a source of flag values.
func (c *ServeCmd) BeforeResolve(k *kong.Context) error {
	for _, f := range k.Flags() {
		if f.Name != configFlag {
			continue
		}
		if path, ok := k.FlagValue(f).(string); ok && path != "" {
			r, err := openConfig(path, k.Selected().Flags)
			if err != nil {
				return err
			}
			k.AddResolver(r)
			c.file = loadedFile{fileResolver: r, flags: k.Selected().Flags, overrides: findOverrides(k)}
		}
	}
	return nil
}

// Run runs the node until ctx is done or the node fails.
func (c *ServeCmd) Run(ctx context.Context, env *base.Env) error {
	level, err := zap.ParseAtomicLevel(c.LogLevel)
	if err != nil {
		return base.Usagef("--log-level: %w", err)
	}
	log, auditLog, queue := newLoggers(base.NewTextWriter(env.Stderr, env.IsTerminal), level, c.LogFormat)
	defer redirectStderr(env, queue)()
	log.Info("starling", zap.String("version", node.Version()), zap.String("go", runtime.Version()))
	for _, s := range c.unknownVariables {
		log.Warn(s.String())
	}
	c.file.warnOfOverrides(log)
	memory, err := c.planMemory(env.Getenv, readHostMemory())
	if err != nil {
		return err
	}
	cfg, err := c.nodeConfig(env.Getenv, log)
	if err != nil {
		return err
	}
	cfg.RecordCache, cfg.LogLevel, cfg.AuditLog, cfg.LogQueue = int(memory.cache), &level, auditLog, queue
	cfg.HeapLimit, cfg.Compacting = int64(memory.heapLimit()), manageThreads(env.Getenv)
	cfg.MemoryLimit = memory.describeLimit(readHostMemory())
	memory.applyToRuntime(env.Getenv)
	logResources(log, memory)
	if c.ExitWithStdin {
		ctx = base.UntilEOF(ctx, env.Stdin)
	}
	ctx, release := base.IgnoreServerSignals(ctx, func() {
		log.Info("ignoring SIGHUP: the secret, certificate and key files are reloaded whenever they change, " +
			"and other settings need a restart")
		c.file.warnOfEdits(log, c.Name)
	})
	defer release()
	defer queue.Flush(exitFlushTimeout) // while SIGPIPE is still ignored
	ctx, stopDelay := delayShutdown(ctx, c.ShutdownDelay, log)
	defer stopDelay()
	if env.StartExport != nil {
		stopExport := env.StartExport(ctx, &cfg, base.ExportSettings{Rate: c.TraceExportRate, OmitsKeys: c.TraceExportKeys != "on"}, log)
		defer stopExport()
	}
	return runNode(ctx, env, cfg, log)
}

// runNode starts the node, and starts it again if it has to rejoin the cluster with an empty disk, or was promoted.
func runNode(ctx context.Context, env *base.Env, cfg node.Config, log *zap.Logger) error {
	for {
		n, err := env.StartNode(ctx, cfg, log)
		if errors.Is(err, context.Canceled) && ctx.Err() != nil {
			return nil //nolint:nilerr // the command was stopped while the node was checking that it is not a copy
		}
		if err != nil {
			return err
		}
		if err = serveUntil(ctx, n, log); err == nil || ctx.Err() != nil {
			return err
		}
		err = n.Rejoin(err)
		if errors.Is(err, node.ErrHolderAlive) {
			log.Info("waiting until the name of this node is free", zap.Error(err))
			if err = deadline.Sleep(ctx, rejoinPause); err != nil {
				return nil //nolint:nilerr // the command was stopped while waiting to retry, so there is no running node to close
			}
		}
		if err != nil {
			return err
		}
	}
}

// rejoinPause is the retry delay of a node that has an empty disk and tries to replace the member of the same
// name. The attempts fail until the other nodes notice that this member is down.
const rejoinPause = 2 * time.Second

// startupPoll is the interval at which serve checks whether a starting node is ready.
const startupPoll = 100 * time.Millisecond

// serveUntil waits until ctx is done or the node fails, and closes the node. It sends READY=1 to systemd only
// once the node holds its share of the data, because rolling restart scripts move to the next machine when
// systemctl returns.
func serveUntil(ctx context.Context, n base.RunningNode, log *zap.Logger) error {
	ended := make(chan error, 1)
	go func() { ended <- n.Wait() }()
	poll := time.NewTicker(startupPoll)
	defer poll.Stop()
	var status string
	for ctx.Err() == nil {
		select {
		case <-poll.C:
			pending := strings.Join(n.Pending(), "; ")
			if pending != status {
				status = pending
				notifyServiceManager(log, "STATUS="+status)
			}
			if pending == "" {
				poll.Stop()
				notifyServiceManager(log, daemon.SdNotifyReady)
			}
		case err := <-ended:
			return errors.Join(err, n.Close())
		case <-ctx.Done():
		}
	}
	log.Info("closing")
	notifyServiceManager(log, daemon.SdNotifyStopping)
	err := n.Close()
	return errors.Join(err, <-ended)
}

// notifyServiceManager sends the node's state to systemd, or to any other service manager that has set
// NOTIFY_SOCKET.
func notifyServiceManager(log *zap.Logger, state string) {
	if _, err := daemon.SdNotify(false, state); err != nil {
		log.Warn("cannot notify the service manager: check NOTIFY_SOCKET", zap.String("state", state), zap.Error(err))
	}
}

// nodeConfig validates the flags and converts them to a node's configuration.
func (c *ServeCmd) nodeConfig(getenv func(string) string, log *zap.Logger) (node.Config, error) {
	if err := c.checkRanges(); err != nil {
		return node.Config{}, err
	}
	r, err := quorum.ParseCount(c.DefaultR)
	if err != nil {
		return node.Config{}, base.Usagef("--default-r: %w", err)
	}
	w, err := quorum.ParseCount(c.DefaultW)
	if err != nil {
		return node.Config{}, base.Usagef("--default-w: %w", err)
	}
	if c.Zone == "" && (r == coordinator.LocalQuorum || w == coordinator.LocalQuorum) {
		return node.Config{}, base.Usagef("a default of local_quorum needs the node's zone: give it with --zone, or use quorum")
	}
	redis, err := c.redisSettings()
	if err != nil {
		return node.Config{}, err
	}
	if err := c.resolveIdentity(getenv, log); err != nil {
		return node.Config{}, err
	}
	if c.Name == "" {
		return node.Config{}, base.Usagef("the node needs a name that never changes, such as --name n1")
	}
	if c.Dir == "" {
		return node.Config{}, base.Usagef("the node needs a data directory, such as --dir /var/lib/starling")
	}
	secrets, err := loadSecret(c.SecretFile, getenv(base.SecretVariable))
	if err != nil {
		return node.Config{}, err
	}
	web := api.Web{AllowedHosts: c.AllowedHosts, Origins: c.CORSOrigins}
	if err := web.Validate(); err != nil {
		return node.Config{}, base.Usagef("%w", err)
	}
	standby, err := c.openStandby(getenv)
	return node.Config{
		Name: c.Name, Dir: c.Dir, Web: web, Standby: standby,
		Listen: c.Listen, Admin: c.Admin, Peer: c.Peer, Gossip: c.Gossip,
		AdvertiseHost: c.AdvertiseHost, AdvertisePorts: c.AdvertisePorts, Seeds: c.Seeds, Secrets: secrets, SecretFile: c.SecretFile,
		TLSCert: c.TLSCert, TLSKey: c.TLSKey, PlainPeers: c.PlainPeers,
		DevSocket: c.DevSocket, DevLatency: c.DevLatency, DevFaults: c.DevFaults,
		Closed: c.Access == string(access.Closed), Open: c.Access == string(access.Open),
		RejoinEmpty: c.RejoinEmpty, JoinManual: c.Join == joinManual,
		Zone: c.Zone, Weight: c.Weight,
		Bootstrap: c.Bootstrap, Expect: c.Expect, Partitions: c.Partitions,
		Async:          c.Durability == durabilityAsync,
		Defaults:       coordinator.Defaults{N: c.DefaultN, R: r, W: w, Timeout: c.Timeout},
		MaxConnections: int(c.MaxConnections),
		MaxValue:       int(c.MaxValue), MinFree: uint64(c.MinFree), Redis: redis, SlowLogThreshold: c.SlowlogThreshold,
		NoCompression: c.Compression == "off",
		Repairs: node.RepairOptions{
			Exchange: c.ExchangeEvery, ReapEvery: c.ReapEvery, Reap: reap.Rules{After: c.resolveReapAfter()}, Scrub: c.ScrubEvery,
		},
	}, err
}

func (c *ServeCmd) openStandby(getenv func(string) string) (v *repository.Repository, err error) {
	if c.Standby != "" {
		options := repository.Options{Getenv: getenv, Addressing: c.StandbyAddressingStyle, OnWait: func(string) {}}
		v, err = base.OpenRepository(c.Standby, "--standby-key-file", c.StandbyKeyFile, options)
	}
	return v, err
}

// checkRanges rejects numbers and durations that can never work, even for a feature that is turned off.
// It also rejects a zero that the node would silently replace with its default.
func (c *ServeCmd) checkRanges() error {
	for _, f := range []struct {
		name, example string
		value         int64
	}{
		{"timeout", "5s", int64(c.Timeout)},
		{"exchange-every", "30s", int64(c.ExchangeEvery)},
		{"reap-after", "48h", int64(c.resolveReapAfter())},
		{"reap-every", "1m", int64(c.ReapEvery)},
		{"slowlog-threshold", "100ms", int64(c.SlowlogThreshold)},
		{"expect", "3", int64(c.Expect)},
		{"partitions", "1024", int64(c.Partitions)},
		{"default-n", "3", int64(c.DefaultN)},
		{"max-value", "4MiB", int64(c.MaxValue)},
		{"max-connections", "8192", int64(c.MaxConnections)},
		{"redis-connections", "10000", int64(c.RedisConnections)},
		{"redis-memory", "64MiB", int64(c.RedisMemory)},
	} {
		if f.value <= 0 {
			return base.Usagef("--%s cannot be negative or 0: give a value such as %s, or remove the setting", f.name, f.example)
		}
	}
	switch {
	case c.Weight == 0:
		return base.Usagef("--weight must be at least 1: to keep a new node without data, use --join manual, " +
			"and to drain a member, run starling cluster set NODE --weight 0")
	case c.ScrubEvery < time.Second:
		return base.Usagef("--scrub-every %v is too short: use at least 1s", c.ScrubEvery)
	case c.TraceExportRate < 1:
		return base.Usagef("--trace-export-rate must be at least 1: to export nothing, set OTEL_TRACES_EXPORTER=none")
	case c.ShutdownDelay < 0:
		return base.Usagef("--shutdown-delay cannot be negative: give a duration such as 5s")
	}
	return nil
}

// redisSettings converts the --redis flags to the settings of the Redis port.
func (c *ServeCmd) redisSettings() (node.RedisSettings, error) {
	s := node.RedisSettings{
		Listen: c.Redis, Buckets: c.RedisBuckets, Connections: int(c.RedisConnections), HeldBytes: int(c.RedisMemory),
		Mode: redis.Mode(c.RedisMode), SentinelName: c.RedisSentinelName, SentinelListen: c.RedisSentinel, AdvertiseHost: c.RedisAdvertiseHost,
	}
	if c.ReapAfter == nil {
		s.ReapAfter = defaultRedisReapAfter
	}
	switch c.RedisDurability {
	case "":
	case durabilityAsync:
		s.Durability = coordinator.DurabilityAsync
	default:
		s.Durability = coordinator.DurabilitySync
	}
	if c.Redis == "" && c.RedisSentinel != "" {
		return s, base.Usagef("--redis-sentinel needs a Redis port: set --redis too")
	}
	if c.Redis == "" {
		return node.RedisSettings{}, nil
	}
	return s, nil
}

// byteSize is a number of bytes, written as 4MiB or 1048576.
type byteSize uint64

// UnmarshalText reads a number with a unit, or a large number of bytes.
func (s *byteSize) UnmarshalText(b []byte) error {
	n, err := bytesize.ParseFlag(string(b))
	*s = byteSize(n)
	return err
}

// delayShutdown returns a context that is canceled the given delay after ctx is. The caller must call stop
// when it is done.
func delayShutdown(ctx context.Context, delay time.Duration, log *zap.Logger) (_ context.Context, stop func()) {
	if delay <= 0 {
		return ctx, func() {}
	}
	delayed, cancel := context.WithCancel(context.WithoutCancel(ctx))
	var waiter sync.WaitGroup
	waiter.Go(func() {
		select {
		case <-delayed.Done():
		case <-ctx.Done():
			log.Info("still serving during the shutdown delay", zap.Duration("delay", delay))
			_ = deadline.Sleep(delayed, delay)
			cancel()
		}
	})
	return delayed, func() {
		cancel()
		waiter.Wait()
	}
}
