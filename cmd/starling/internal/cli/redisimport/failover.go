package redisimport

import (
	"context"
	"fmt"
	"maps"
	"net"
	"regexp"
	"slices"
	"strconv"
	"time"

	"github.com/starling-kv/starling/internal/base/deadline"
)

const (
	// maxReplicaLag is the longest silence of a connected replica, in seconds. It acknowledges once a second, but its
	// primary still lists it for a minute after a network partition.
	maxReplicaLag = 2
	// failoverTime is how long Sentinel gets to move the remaining replicas after it has promoted one.
	failoverTime = 10 * time.Second
	// probeTimeout limits the request for a missing replica's role.
	probeTimeout = 2 * time.Second
)

// onlineReplica matches a replica in INFO. It excludes tools such as redis-cli --rdb, which have the port 0.
var onlineReplica = regexp.MustCompile(`^ip=([^,]+),port=([1-9]\d*),state=online,.*\blag=(\d+)`)

// replicaHistory holds the address of each replica that a single server has had during the import, and since when it
// has been missing. The time is zero for a connected replica.
//
// Sentinel promotes a replica and sends the application there, but demotes the old primary only ten seconds later, or
// after a network partition has ended. Until then, the old primary looks like a source whose writers have stopped.
// The only sign of the failover is that its replicas leave.
type replicaHistory map[string]time.Time

// addInfo updates the history from the server's INFO reply.
func (h replicaHistory) addInfo(info map[string]string, now time.Time) {
	connected := make(map[string]bool)
	for _, value := range info {
		if m := onlineReplica.FindStringSubmatch(value); m != nil {
			address := net.JoinHostPort(m[1], m[2])
			lag, _ := strconv.Atoi(m[3]) // the pattern matches only digits
			connected[address] = lag <= maxReplicaLag
			if _, isKnown := h[address]; connected[address] || !isKnown {
				h[address] = time.Time{}
			}
		}
	}
	for address, since := range h {
		if since.IsZero() && !connected[address] {
			h[address] = now
		}
	}
}

func (h replicaHistory) listMissing() []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(h)), func(address string) bool { return h[address].IsZero() })
}

// checkMissing returns an error if a missing replica may have replaced the source. info is the replica's INFO reply, and
// is empty if it did not reply. mustWait means that it is too early to decide.
func (h replicaHistory) checkMissing(address string, info map[string]string, sourceID string, now time.Time) (mustWait bool, err error) {
	const remedy = "so the copy may lack writes; find the primary that the application uses, and give it as the source"
	switch {
	case info["role"] == "master":
		return false, fmt.Errorf("the source's replica %s has become a primary, %s", address, remedy)
	case info["master_link_status"] == "up" && info["master_replid"] != sourceID:
		return false, fmt.Errorf("the source's replica %s follows another primary, %s, %s",
			address, net.JoinHostPort(info["master_host"], info["master_port"]), remedy)
	case info["role"] != "":
		return false, nil
	case now.Sub(h[address]) < failoverTime:
		return true, nil
	case len(h.listMissing()) == len(h):
		return false, fmt.Errorf("all replicas have left the source, as in a failover, and %s does not report its role, %s", address, remedy)
	}
	return false, nil
}

// probeReplica returns a replica's INFO reply, which is empty if the request fails.
func (s *source) probeReplica(ctx context.Context, address string) map[string]string {
	a := s.seed.address
	a.Host, a.Port, _ = net.SplitHostPort(address) // it comes from JoinHostPort
	replica := newServer(a, 1)
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	defer replica.pool.close()
	defer context.AfterFunc(ctx, replica.pool.close)()
	info, _ := replica.fetchInfo(ctx, "replication") // checkMissing treats all failures alike
	return info
}

// ruleOutFailover inspects the source, and returns its state unless a replica may have replaced it.
func (im *importer) ruleOutFailover(ctx context.Context, inspect func(context.Context) (sourceState, error)) (sourceState, error) {
	for {
		now, isSettled := time.Now(), true
		state, err := inspect(ctx)
		if err != nil {
			return state, err
		}
		for _, address := range im.source.replicas.listMissing() {
			mustWait, err := im.source.replicas.checkMissing(address, im.source.probeReplica(ctx, address), state.replicationID, now)
			if err != nil {
				return state, err
			}
			isSettled = isSettled && !mustWait
		}
		if isSettled {
			return state, nil
		}
		im.reportWait("a replica has left the source: checking for a failover")
		if err := deadline.Sleep(ctx, roundPause); err != nil {
			return state, err
		}
	}
}
