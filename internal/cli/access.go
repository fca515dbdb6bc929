package cli

import (
	"bytes"
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/url"
	"strings"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/schema"
)

type AccessCmd struct {
	Close accessCloseCmd `cmd:"" help:"Have all nodes ask everybody for an access token."`
	Open  accessOpenCmd  `cmd:"" help:"Let everybody do everything who reaches a node."`
}

type accessFlags struct {
	ClusterFlags
	OutputFlags
}

type accessCloseCmd struct{ accessFlags }

// Help is the detail below the flags.
func (*accessCloseCmd) Help() string {
	return `It holds at once, without a restart, and until starling access open. Clients on other
machines must then speak HTTPS, too. Give them tokens before: an open cluster takes them.

Examples:
  starling access close --secret-file secret`
}

// Run closes the cluster.
func (c *accessCloseCmd) Run(ctx context.Context, env *Env) error {
	return c.setAuthentication(ctx, env, true)
}

type accessOpenCmd struct{ accessFlags }

// Run opens the cluster.
func (c *accessOpenCmd) Run(ctx context.Context, env *Env) error {
	return c.setAuthentication(ctx, env, false)
}

func (c *accessFlags) setAuthentication(ctx context.Context, env *Env, enable bool) error {
	var out schema.AccessState
	if err := sendAccessRequest(ctx, c.ClusterFlags, http.MethodPut, "/access", map[string]bool{"closed": enable}, &out); err != nil {
		return err
	}
	return c.Print(env.Stdout, out, func(p *Page) {
		text := "open to everybody"
		if out.Closed != nil && *out.Closed {
			text = "closed: everybody needs an access token"
		}
		p.Linef("%s, known to %s", text, strings.Join(out.Known, " "))
		printUnreached(p, out.Hearing)
	})
}

func escapedTokenName(token string) string { return url.PathEscape(access.NameOf(token)) }

// sendAccessRequest asks the first node that answers to do what an admin may order there.
func sendAccessRequest(ctx context.Context, r ClusterFlags, method, path string, body, into any) (err error) {
	var text []byte
	if body != nil {
		if text, err = json.Marshal(body); err != nil {
			return err
		}
	}
	var failed error
	for _, seed := range r.SeedURLs(ctx) {
		err := sendAccessRequestTo(ctx, method, seed+path, text, into)
		if ExitCode(err) != ExitNoResponse {
			return StripErrorCode(err)
		}
		if failed == nil {
			failed = err
		}
	}
	return failed
}

func sendAccessRequestTo(ctx context.Context, method, target string, text []byte, into any) error {
	ctx, cancel := context.WithTimeoutCause(ctx, accessChangeTimeout, TimeoutError(accessChangeTimeout))
	defer cancel()
	body, err := Send(ctx, method, target, bytes.NewReader(text))
	if err != nil {
		return err
	}
	defer body.Close() //nolint:errcheck // read to its end, or given up
	if err := json.NewDecoder(io.LimitReader(body, MaxResponseBytes)).Decode(into); err != nil {
		return NoResponseError(ctx, target, err)
	}
	return nil
}
