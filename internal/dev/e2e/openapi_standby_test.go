//go:build e2e

package e2e

import (
	"os"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/dev/devcluster/clustertest"
)

func (c *apiChecker) sendStandbyRequests() {
	primary, standby, repository := clustertest.New(c.t, 1, 1), clustertest.New(c.t, 1, 1), c.t.TempDir()
	source, n := primary.StartFounders("--partitions=16")[0], standby.NewNode(0)
	defer source.Kill()
	primary.MustCLI(source.URL, "backup", "create", repository)
	n.Start("--standby=" + repository)
	defer n.Kill()
	text, _ := os.ReadFile(standby.DataDir("secret"))
	secrets, err := secret.Parse(string(text))
	if err != nil {
		c.t.Fatal(err)
	}
	clustertest.Poll(func() bool {
		status, _ := clustertest.Send("GET", n.Admin, "/v1/standby", "")
		return status == 200
	})

	other := *c
	other.requests = map[string]string{} // sendAccessRequests must not repeat these
	other.send(404, "GET /standby", "")
	other.address, other.token = n.Admin, secrets.Admins().Token()
	other.send(200, "GET /standby", "")
	other.send(401, "POST /standby/promote", "", "Authorization: Bearer unknown")
	other.send(200, "POST /standby/promote?force=true", "")
	n.AwaitReady()
	other.send(200, "GET /standby", "")
}
