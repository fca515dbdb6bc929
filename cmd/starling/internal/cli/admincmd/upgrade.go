package admincmd

import (
	"context"
	"net"
	"slices"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/diagnostics/doctor"
	"github.com/starling-kv/starling/node/api/schema"
)

// examineUpgrade reports the clients that the upgrade from release 0.8 would lock out.
func examineUpgrade(ctx context.Context, c schema.Cluster) []doctor.Finding {
	if c.Access == string(access.Closed) || !slices.ContainsFunc(c.Nodes, doctor.ServesStrangers) {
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
	if self, _ := base.FindNode(c.Nodes, c.Node); !doctor.ServesStrangers(self) {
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
	if host != "127.0.0.1" || !doctor.ServesStrangers(n) {
		return false
	}
	ctx, cancel := context.WithTimeout(base.WithCaller(ctx, base.NewCaller("")), time.Second)
	defer cancel()
	var there schema.Cluster
	err := base.GetJSON(ctx, base.SchemeHTTP+net.JoinHostPort("127.0.0.2", port)+"/v1/cluster", &there)
	return err == nil && there.ID == c.ID && there.Node == n.Name
}
