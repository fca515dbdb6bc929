package lab

import (
	"context"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"os"
	"strings"
	"time"

	"github.com/starling-kv/starling/internal/auth/secret"
	"github.com/starling-kv/starling/internal/base/deadline"
	"github.com/starling-kv/starling/internal/dev/devcluster"
	"github.com/starling-kv/starling/node/api/schema"
)

// readSecret returns the secret of the cluster whose data is in dir.
func readSecret(dir string) (none secret.Set, err error) {
	text, err := os.ReadFile(devcluster.Workspace{Path: dir}.Secret())
	if err != nil {
		return none, err
	}
	return secret.Parse(string(text))
}

// readTrust returns the secret and the CA certificates of the cluster whose data is in dir.
func readTrust(dir string) (secret.Set, *x509.CertPool, error) {
	secrets, err := readSecret(dir)
	if err != nil {
		return secrets, nil, err
	}
	roots, err := secrets.Roots()
	return secrets, roots, err
}

// admin sends requests with an admin token, over plain HTTP to a node on this machine.
type admin struct{ adminToken string }

// sendAsAdmin returns the body of a successful response.
func (a admin) sendAsAdmin(ctx context.Context, method, url, body string) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, Timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		return nil, err
	}
	req.Header.Set("Authorization", "Bearer "+a.adminToken)
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer func() { _ = resp.Body.Close() }()
	reply, err := io.ReadAll(resp.Body)
	if resp.StatusCode >= http.StatusMultipleChoices {
		return nil, fmt.Errorf("%s %s: %s: %s", method, url, resp.Status, reply)
	}
	return reply, err
}

// createToken returns a new access token with the role write, which all nodes accept. Just after a start, the first node may not
// reach all others, so createToken repeats its request until each has confirmed a token.
func (a admin) createToken(ctx context.Context, c *Cluster) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	for {
		reply, err := a.sendAsAdmin(ctx, http.MethodPost, c.Nodes[0].Client+"/v1/tokens", `{"role": "write"}`)
		if err != nil {
			return "", err
		}
		var created struct {
			schema.AccessToken
			schema.Propagation
		}
		if err := json.Unmarshal(reply, &created); err != nil || len(created.Known) == len(c.Nodes) {
			return created.Token, err
		}
		if err := deadline.Sleep(ctx, time.Second); err != nil {
			return "", fmt.Errorf("only the nodes %v have confirmed a new token: %w", created.Known, err)
		}
	}
}
