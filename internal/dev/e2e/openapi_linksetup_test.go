//go:build e2e

package e2e

import (
	"crypto/sha256"
	"encoding/base64"
	"encoding/hex"
	"fmt"
	"strings"
)

func (c *apiChecker) sendLinkSetupRequests() {
	peer := newAPIChecker(c.t, startDevCluster(c.t, 3).plan)
	c.send(200, "PUT /links/linked", fmt.Sprintf(`{"from": ["http://%s"], "peer_token": %q}`, peer.address, peer.token))
	c.send(200, "GET /links?peers=true", "")
	c.send(200, "POST /link-resync/linked", "")
	c.send(200, "POST /link-remove/linked", "")
	c.send(404, "POST /link-remove/linked", "")
	c.send(200, "GET /links", "")

	// No route reveals a link's token, so the test acts as a joining cluster.
	const token = "sl_0000000000000001ff"
	hash := sha256.Sum256([]byte(token))
	own := c.decodeJSON(c.send(200, "POST /link-setup/linked", `{"step": "describe"}`).body)
	for _, step := range []string{"prepare", "activate"} {
		c.send(200, "POST /link-setup/linked", fmt.Sprintf(
			`{"step": %q, "id": 1, "cluster": %q, "peer_cluster": %q, "peer": {"addresses": ["http://%s"]}, "outgoing": %q, "incoming": %q}`,
			step, lookUp(own, "cluster"), strings.Repeat("1", 32), peer.address, token, base64.StdEncoding.EncodeToString(hash[:])))
	}
	// The format's version, the link, the cluster, and a heartbeat of four zeros.
	heartbeat, err := hex.DecodeString(fmt.Sprintf("01%016x%s00000000", 1, lookUp(own, "cluster")))
	if err != nil {
		c.t.Fatal(err)
	}
	c.send(400, "POST /link/linked/merge", "malformed", "Authorization: Bearer "+token)
	c.send(200, "POST /link/linked/heartbeat", string(heartbeat), "Authorization: Bearer "+token)
	c.send(200, "POST /link-notice/linked", `{"removed": true}`, "Authorization: Bearer "+token)
}
