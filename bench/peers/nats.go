package peers

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	"github.com/starling-kv/starling/bench"
)

const natsBucket = "bench"

// NATS returns three NATS servers with a JetStream key-value bucket of three replicas. Its client uses
// direct reads, which any replica may serve. If the argument always is true, every write is
// synced, which needs version 2.10 or newer.
func NATS(ctx context.Context, at Location, always bool) bench.System {
	program, version, missing := findProgram(ctx, "nats-server", "--version", "nats-server", "nats-server")
	name, setting := "nats", "JetStream key-value bucket, R3, synced every 2 minutes, direct reads of any replica"
	if always {
		name, setting = "nats always", "JetStream key-value bucket, R3, sync_interval always, direct reads of any replica"
		if missing == "" && natsBefore(version, [2]int{2, 10}) {
			missing = version + " cannot sync every write: install 2.10 or newer, which Debian bookworm does not have"
		}
	}
	return bench.System{
		Name: name, Version: version, Setting: setting, Missing: missing,
		Variants: []bench.Variant{{Name: name, Sync: always}},
		Start: func(ctx context.Context, store string) (bench.Instance, error) {
			at := at.forStore(store)
			c, err := startCluster(ctx, at, nodes, func(i int) (*process, error) { return startNATS(ctx, program, at, i, always) })
			if err != nil {
				return nil, err
			}
			return c.awaitReady(ctx, c.connectNATS)
		},
	}
}

// natsBefore reports whether a version string such as "nats-server: v2.9.10" is older than the given major
// and minor version.
func natsBefore(version string, than [2]int) bool {
	var v [2]int
	at := strings.LastIndexByte(version, 'v')
	_, err := fmt.Sscanf(version[at+1:], "%d.%d", &v[0], &v[1])
	return err == nil && slices.Compare(v[:], than[:]) < 0
}

func startNATS(ctx context.Context, program string, at Location, i int, always bool) (*process, error) {
	name := fmt.Sprintf("s%d", i+1)
	routes := make([]string, 0, nodes)
	for j := range nodes {
		routes = append(routes, "nats://"+at.address(nodes+j))
	}
	sync := ""
	if always {
		sync = "sync_interval: always"
	}
	config := fmt.Sprintf(`server_name: %s
listen: %q
jetstream { store_dir: %q, max_file_store: 64GB, %s }
cluster { name: bench, listen: %q, routes: [%s] }
`, name, at.address(i), filepath.Join(at.Dir, name), sync, at.address(nodes+i), strings.Join(routes, ", "))
	if err := os.MkdirAll(at.Dir, 0o700); err != nil {
		return nil, err
	}
	path := filepath.Join(at.Dir, name+".conf")
	if err := os.WriteFile(path, []byte(config), 0o600); err != nil {
		return nil, err
	}
	return startProcess(ctx, at.Dir, name, program, "--config", path)
}

// connectNATS gives the cluster a client, or returns an error if the bucket is not ready yet. The client is given all servers, and
// connects to a random one.
func (c *cluster) connectNATS(ctx context.Context) error {
	conn, err := nats.Connect(strings.Join(c.endpoints, ","))
	if err != nil {
		return err
	}
	bucket, err := openNATSBucket(ctx, conn)
	if err != nil {
		conn.Close()
		return err
	}
	c.closers = append(c.closers, conn.Close)
	c.dial = driverConn{
		get: func(ctx context.Context, key []byte) (bool, error) {
			_, err := bucket.Get(ctx, string(key))
			if errors.Is(err, jetstream.ErrKeyNotFound) {
				return false, nil
			}
			return err == nil, err
		},
		put: func(ctx context.Context, key, value []byte) error {
			_, err := bucket.Put(ctx, string(key), value)
			return err
		},
	}.dial
	return nil
}

// openNATSBucket creates the bucket if necessary. It returns an error unless the bucket has a leader and all replicas are current.
func openNATSBucket(ctx context.Context, conn *nats.Conn) (jetstream.KeyValue, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second) // a cluster without a leader does not respond
	defer cancel()
	streams, err := jetstream.New(conn)
	if err != nil {
		return nil, err
	}
	bucket, err := streams.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: natsBucket, Replicas: nodes})
	if err != nil {
		return nil, err
	}
	stream, err := streams.Stream(ctx, "KV_"+natsBucket)
	if err != nil {
		return nil, err
	}
	group := stream.CachedInfo().Cluster
	if group == nil || group.Leader == "" || len(group.Replicas) != nodes-1 {
		return nil, errors.New("the bucket has no leader yet")
	}
	if slices.ContainsFunc(group.Replicas, func(r *jetstream.PeerInfo) bool { return !r.Current }) {
		return nil, errors.New("a replica is behind")
	}
	return bucket, nil
}
