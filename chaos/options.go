package chaos

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/starling-kv/starling/chaos/schedule"
	"github.com/starling-kv/starling/internal/dev/devcluster"
)

// Options holds the flags of starling chaos.
type Options struct {
	Duration time.Duration `help:"Start no new fault after this time. Default: 1m, or no limit with --count."`
	Count    int           `placeholder:"COUNT" help:"Stop after this number of faults."`
	Report   string        `default:"chaos-report" placeholder:"DIR" help:"Directory for the report, the timeline and the logs."`

	Faults []string `group:"faults" placeholder:"KIND" help:"Faults to inject. Join kinds with + to inject them together. Default: all."`

	Seed uint64          `group:"faults" placeholder:"NUMBER" help:"Seed for the fault schedule. Default: random."`
	Hold []time.Duration `group:"faults" placeholder:"TIME" help:"Duration of each fault. Several values are used in turn. Default: 2s to 8s."`
	Rest time.Duration   `group:"faults" default:"2s" help:"Pause before each fault."`

	Filesystem string `group:"faults" enum:"ext4,xfs" default:"ext4" help:"File system for disk faults: ext4 or xfs."`
	DiskMB     int64  `group:"faults" name:"disk-mb" default:"4000" help:"Size of each node's sparse disk image for disk faults, in MB."`
	Source     string `group:"faults" placeholder:"DIR" help:"Starling's source tree. Clock faults need it to build a special binary."`

	Rate      int `group:"load" default:"200" help:"HTTP operations per second. Each makes one to three requests."`
	RedisRate int `group:"load" default:"50" help:"Redis commands per second, in addition to --rate. 0 disables Redis and backup checks."`
	Sessions  int `group:"load" placeholder:"COUNT" help:"Check this number of sessions, and as many clients without one."`

	Nodes    int `group:"local-cluster" default:"5" help:"Number of nodes in the cluster, from 3 to 15."`
	PortBase int `group:"local-cluster" default:"18700" help:"Without root, the nodes use ports from this one up to 320 higher."`

	Set map[string]string `group:"local-cluster" placeholder:"KEY=VALUE" help:"A serve setting for every node, such as durability=async."`
}

const (
	minNodes, maxNodes = 3, 15
	spareNodes         = 2 // additional hosts, for nodes that join during the run
	minDiskMB          = 600
)

// Validate returns an error that names an invalid flag, if there is one.
func (o *Options) Validate() error {
	_, err := o.requestedFaults()
	switch {
	case err != nil:
		return err
	case o.Nodes < minNodes || o.Nodes > maxNodes:
		return fmt.Errorf("--nodes %d: use %d to %d", o.Nodes, minNodes, maxNodes)
	case o.Rate < 1:
		return fmt.Errorf("--rate %d: use 1 or more", o.Rate)
	case o.RedisRate < 0:
		return fmt.Errorf("--redis-rate %d: use 0 or more", o.RedisRate)
	case o.DiskMB < minDiskMB:
		return fmt.Errorf("--disk-mb %d: use %d or more", o.DiskMB, minDiskMB)
	case min(o.Count, o.Sessions) < 0 || slices.Min(append([]time.Duration{o.Duration, o.Rest}, o.Hold...)) < 0:
		return errors.New("--count, --sessions, --duration, --hold and --rest must not be negative")
	}
	return o.portPlan().Validate()
}

func (o *Options) portPlan() devcluster.Plan {
	return devcluster.Plan{Nodes: o.Nodes + spareNodes, PortBase: o.PortBase}
}

// restorePorts returns the addresses of the node into which backups are restored.
func (o *Options) restorePorts() devcluster.Node { return o.portPlan().Node(o.portPlan().Nodes + 1) }

// requestedFaults returns the faults that --faults names, or the default set.
func (o *Options) requestedFaults() ([]schedule.Mix, error) {
	if len(o.Faults) == 0 {
		return schedule.DefaultMixes(), nil
	}
	mixes := make([]schedule.Mix, len(o.Faults))
	for i, text := range o.Faults {
		var err error
		if mixes[i], err = schedule.ParseMix(text); err != nil {
			return nil, fmt.Errorf("--faults: %w", err)
		}
	}
	return mixes, nil
}

// isFinished reports whether the run has reached its limit of faults or time, and must not start another
// fault.
func (o *Options) isFinished(faults int, elapsed time.Duration) bool {
	limit := o.Duration
	if limit == 0 && o.Count == 0 {
		limit = time.Minute
	}
	return o.Count > 0 && faults >= o.Count || limit > 0 && faults > 0 && elapsed >= limit
}

// nodeFlags returns the flags that all nodes get. By default anti-entropy and tombstone garbage collection
// (reaping) run often, so that even a short run exercises them.
func (o *Options) nodeFlags() []string {
	all := map[string]string{"join": "manual", "exchange-every": "5s", "reap-after": "10s", "reap-every": "2s"}
	maps.Copy(all, o.Set)
	flags := make([]string, 0, len(all))
	for _, name := range slices.Sorted(maps.Keys(all)) {
		flags = append(flags, "--"+name+"="+all[name])
	}
	return flags
}

// redisFlags returns the flags that make a node serve the run's Redis databases.
func redisFlags(address string) []string {
	return []string{"--redis=" + address, "--redis-buckets=" + strings.Join(redisBuckets, ","), "--redis-durability=sync"}
}

var shellSafeWord = regexp.MustCompile(`^[\w=,.:/+@-]+$`)

// commandLine returns a shell command that repeats a run with the given arguments and seed.
func commandLine(args []string, seed uint64) string {
	words := make([]string, 0, len(args))
	previous := ""
	for _, a := range args {
		isSeed := a == "--seed" || previous == "--seed" || strings.HasPrefix(a, "--seed=")
		if previous = a; isSeed {
			continue // a flag may be given only once
		}
		if !shellSafeWord.MatchString(a) {
			a = "'" + strings.ReplaceAll(a, "'", `'\''`) + "'"
		}
		words = append(words, a)
	}
	return fmt.Sprintf("starling %s --seed %d", strings.Join(words, " "), seed)
}
