package admincmd

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/node/api/schema"
)

// examineUpgrade reports what the upgrade from release 0.8 would break. It reads the records of each node for at most scanTime.
func examineUpgrade(ctx context.Context, s doctor.State, scanTime time.Duration) []doctor.Finding {
	nodes := base.FindAdminEndpoints(ctx, s.Cluster, func(n schema.Node) bool {
		return doctor.AwaitsUpgrade(n) && s.Unresponsive[n.Name] == "" // other checks report a node that has not responded
	})
	if len(nodes) == 0 || s.Layout == nil {
		return nil
	}
	metrics := base.CallEach(nodes, func(n base.AdminEndpoint) (string, error) { return fetchMetrics(ctx, n) })
	found := slices.Concat(examineAccessUpgrade(ctx, s.Cluster), doctor.NoteChangedFeatures(metrics))

	var buckets doctor.Buckets
	for _, n := range nodes {
		if _, hasRedisPort := buckets.Settings.Shared["redis-buckets"]; !hasRedisPort {
			buckets.Settings = s.Repairs[n.Name].Settings
		}
	}
	err := base.GetJSON(ctx, nodes[0].URL+"/buckets", &buckets.List)
	scan, cancel := context.WithTimeout(ctx, scanTime)
	defer cancel()
	if err == nil {
		buckets.SmallestN = findSmallestN(scan, nodes, len(s.Layout.Partitions))
		found = append(found, doctor.ExamineBucketUpgrade(buckets)...)
	}
	f := doctor.Finding{Level: doctor.Warn, Row: doctor.BeforeUpgrade}
	switch err = cmp.Or(base.FirstError(nodes), err); {
	case err == nil:
		return found
	case scan.Err() != nil:
		f.Text, f.Remedy = fmt.Sprintf("the search for keys with a smaller n has not finished in %v", scanTime), "let it read all records"
		f.Command = "starling doctor --scan-time 24h"
	default:
		f.Text, f.Remedy = fmt.Sprintf("the checks before the upgrade are incomplete (%v)", err), "repeat them with --config or --secret-file"
	}
	return append(found, f)
}

func fetchMetrics(ctx context.Context, n base.AdminEndpoint) (string, error) {
	const maxPage = 16 << 20
	body, err := base.OpenStream(ctx, n.URL+"/metrics")
	if err != nil {
		return "", err
	}
	page, err := io.ReadAll(io.LimitReader(body, maxPage))
	return string(page), errors.Join(err, body.Close())
}

// findSmallestN returns, by bucket, a record with the smallest n. It reads all records, because release 0.8 does not report which
// buckets hold keys with their own n. If it cannot finish a node, it sets that node's Err.
func findSmallestN(ctx context.Context, nodes []base.AdminEndpoint, partitions int) map[string]schema.RecordDigest {
	var mu sync.Mutex
	smallest := make(map[string]schema.RecordDigest)
	base.CallEach(nodes, func(n base.AdminEndpoint) (none struct{}, err error) {
		dump, err := openDump(ctx, n, fmt.Sprintf("partition=0-%d", partitions-1))
		if err != nil {
			return none, err
		}
		defer dump.close()
		return none, dump.readAll(func(r schema.RecordDigest) {
			mu.Lock()
			defer mu.Unlock()
			if known, ok := smallest[r.Bucket]; r.NMax > 0 && (!ok || r.NMax < known.NMax) {
				smallest[r.Bucket] = r
			}
		})
	})
	return smallest
}

// examineAccessUpgrade reports the clients that the upgrade from release 0.8 would lock out.
func examineAccessUpgrade(ctx context.Context, c schema.Cluster) []doctor.Finding {
	if c.Access == string(access.Closed) {
		return nil
	}
	var onAllInterfaces []string
	for _, n := range c.Nodes {
		if listensOnAllInterfaces(ctx, c, n) {
			onAllInterfaces = append(onAllInterfaces, n.Name)
		}
	}
	return doctor.ExamineAccessUpgrade(c, fetchPolicy(ctx, c), onAllInterfaces)
}

// fetchPolicy returns the policy that upgraded nodes will apply, or "" if it cannot find out. Release 0.8 reports "open" whether or
// not an operator has chosen that. Only its access table, which needs an admin's credentials, shows the difference.
func fetchPolicy(ctx context.Context, c schema.Cluster) access.Policy {
	if self, _ := base.FindNode(c.Nodes, c.Node); !doctor.AwaitsUpgrade(self) {
		return access.Policy(c.Access)
	}
	if base.CallerFrom(ctx).Token == "" {
		return ""
	}
	var saved schema.AccessBackup
	admin := base.FindAnyAdminEndpoint(ctx, c)
	if admin.Err != nil || base.GetJSON(ctx, admin.URL+"/backup/access", &saved) != nil {
		return ""
	}
	table, err := access.Decode(saved.Table)
	if err != nil {
		return ""
	}
	return table.Policy(false)
}

// listensOnAllInterfaces reports whether a node that advertises 127.0.0.1 is bound to 0.0.0.0, as in the container image. Only then
// does it also respond at a second loopback address. The request has no token, because another program may be listening there.
func listensOnAllInterfaces(ctx context.Context, c schema.Cluster, n schema.Node) bool {
	host, port, _ := net.SplitHostPort(n.ClientAddr)
	if host != "127.0.0.1" || !doctor.AwaitsUpgrade(n) {
		return false
	}
	ctx, cancel := context.WithTimeout(base.WithCaller(ctx, base.NewCaller("")), time.Second)
	defer cancel()
	var there schema.Cluster
	err := base.GetJSON(ctx, base.SchemeHTTP+net.JoinHostPort("127.0.0.2", port)+"/v1/cluster", &there)
	return err == nil && there.ID == c.ID && there.Node == n.Name
}
