package admincmd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"time"

	"github.com/starling-kv/starling/cmd/starling/internal/cli/base"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/node/api/schema"
)

// AccessCmd implements starling access.
type AccessCmd struct {
	Close accessCloseCmd `cmd:"" help:"Require an access token from every client, including local ones."`
	Open  accessOpenCmd  `cmd:"" help:"Turn authentication off: anyone who can reach a node has full access."`
}

type accessFlags struct {
	base.ClusterFlags
	base.OutputFlags
}

type accessCloseCmd struct{ accessFlags }

// Help returns the long description that --help prints for the command.
func (*accessCloseCmd) Help() string {
	return `Requires an access token for every request. It takes effect immediately, without a restart,
and lasts until you run starling access open. By default, only clients on other machines need a
token. They must also use TLS. Give your clients their tokens first.

Examples:
  starling access close --secret-file secret`
}

// Run turns authentication on.
func (c *accessCloseCmd) Run(ctx context.Context, env *base.Env) error {
	return c.setAuthentication(ctx, env, true)
}

type accessOpenCmd struct{ accessFlags }

// Help returns the long description that --help prints for the command.
func (*accessOpenCmd) Help() string {
	return `By default, a node serves only its own machine without a token. After this command, anyone who
can reach the client, admin or Redis port of any node can read, change and delete all data,
without TLS. It takes effect immediately, and lasts until you run starling access close.

Examples:
  starling access open --secret-file starling-data/secret`
}

// Run turns authentication off.
func (c *accessOpenCmd) Run(ctx context.Context, env *base.Env) error {
	return c.setAuthentication(ctx, env, false)
}

func (c *accessFlags) setAuthentication(ctx context.Context, env *base.Env, enable bool) error {
	var out schema.AccessState
	if err := sendAccessRequest(ctx, c.ClusterFlags, http.MethodPut, "/access", map[string]bool{"closed": enable}, &out); err != nil {
		return err
	}
	return c.Print(env.Stdout, out, func(p *base.Page) {
		text := "open: authentication is off"
		if out.Closed != nil && *out.Closed {
			text = "closed: authentication is on"
		}
		p.Linef("%s; applied on %s", text, strings.Join(out.Known, " "))
		printUnreached(p, out.Propagation)
	})
}

func escapedTokenName(token string) string { return url.PathEscape(access.NameOf(token)) }

// sendAccessRequest sends an admin request about tokens or authentication to the first seed node that
// responds, and decodes the JSON response into the last argument. A nil body sends no content.
func sendAccessRequest(ctx context.Context, r base.ClusterFlags, method, path string, body, into any) (err error) {
	var text []byte
	if body != nil {
		if text, err = json.Marshal(body); err != nil {
			return err
		}
	}
	var failed error
	for _, seed := range r.SeedURLs(ctx) {
		err := sendAccessRequestTo(ctx, method, seed+"/v1"+path, text, into)
		if base.ExitCode(err) != base.ExitNoResponse {
			return base.StripErrorCode(err)
		}
		if failed == nil {
			failed = err
		}
	}
	return failed
}

func sendAccessRequestTo(ctx context.Context, method, target string, text []byte, into any) error {
	ctx, cancel := context.WithTimeoutCause(ctx, accessChangeTimeout, base.TimeoutError(accessChangeTimeout))
	defer cancel()
	body, err := base.Send(ctx, method, target, bytes.NewReader(text))
	if err != nil {
		return err
	}
	defer body.Close() //nolint:errcheck // the body is only read
	if err := json.NewDecoder(io.LimitReader(body, base.MaxResponseBytes)).Decode(into); err != nil {
		return base.NoResponseError(ctx, target, err)
	}
	return nil
}

// TokenCmd implements starling token.
type TokenCmd struct {
	Create tokenCreateCmd `cmd:"" help:"Create an access token and print it."`
	Derive tokenDeriveCmd `cmd:"" help:"Print a short-lived token for the keys of one end user."`
	List   tokenListCmd   `cmd:"" default:"withargs" help:"List the valid access tokens (the default)."`
	Revoke tokenRevokeCmd `cmd:"" help:"Revoke access tokens."`
}

// accessChangeTimeout limits a request about tokens or authentication. It is long because the node waits for
// the other nodes to receive the change.
const accessChangeTimeout = 20 * time.Second

func formatBuckets(t schema.AccessToken) string {
	switch {
	case len(t.Buckets) > 0:
		return strings.Join(t.Buckets, ",")
	case t.Role == "metrics":
		return "-"
	}
	return "all buckets"
}

func formatExpiry(t schema.AccessToken) string {
	if t.Until == nil {
		return "no expiry"
	}
	return t.Until.UTC().Format(time.DateOnly)
}

func formatLastUse(t schema.AccessToken) string {
	if t.LastUsed == nil {
		return "-"
	}
	return t.LastUsed.UTC().Format("2006-01-02T15:04Z")
}

// describeToken returns a token's role, buckets and expiry as a phrase. A metrics token has no buckets.
func describeToken(t schema.AccessToken) string {
	scope := t.Role + " " + formatBuckets(t)
	if t.Role == "metrics" {
		scope = "metrics only"
	}
	if t.Until == nil {
		return scope + ", " + formatExpiry(t)
	}
	return scope + ", until " + formatExpiry(t)
}

type tokenCreateCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Role   string   `required:"true" placeholder:"ROLE" help:"The token's role: read, write, admin or metrics."`
	Bucket []string `placeholder:"NAME" help:"Limit the token to these buckets; a name may end in *. Default: all."`
	TTL    string   `name:"ttl" placeholder:"TIME" help:"Lifetime, such as 30d, or never. Default: 90 days."`
	Rate   uint32   `placeholder:"COUNT" help:"Maximum requests per second on each node. Default: unlimited."`
	Label  string   `placeholder:"NAME" help:"A name for the token, shown by token list and doctor."`
}

// Help returns the long description that --help prints for the command.
func (*tokenCreateCmd) Help() string {
	return `The token cannot be printed again, because nodes keep only its hash. Standard output has
only the token, so you can redirect it to a file for --token-file or for Prometheus. The
description of the token goes to standard error.

The role read can read keys, write can also change them, and admin can also use the admin
commands. An admin token that is limited to some buckets can change their properties.

Examples:
  starling token create --role write --bucket carts --secret-file secret
  starling token create --role metrics --ttl never --secret-file secret > metrics.token`
}

// Run creates an access token.
func (c *tokenCreateCmd) Run(ctx context.Context, env *base.Env) error {
	body := map[string]any{"role": c.Role}
	if len(c.Bucket) > 0 {
		body["buckets"] = c.Bucket
	}
	if c.TTL != "" {
		body["ttl"] = c.TTL
	}
	if c.Label != "" {
		body["label"] = c.Label
	}
	if c.Rate > 0 {
		body["rate"] = c.Rate
	}
	var out struct {
		schema.AccessToken
		schema.Propagation
	}
	if err := sendAccessRequest(ctx, c.ClusterFlags, http.MethodPost, "/tokens", body, &out); err != nil {
		return err
	}
	if c.IsJSON() {
		return c.Print(env.Stdout, out, nil)
	}
	if _, err := fmt.Fprintln(env.Stdout, out.Token); err != nil {
		return err
	}
	return base.PrintPage(env.Stderr, func(p *base.Page) {
		p.Linef("%s; applied on %s", describeToken(out.AccessToken), strings.Join(out.Known, " "))
		printUnreached(p, out.Propagation)
	})
}

type tokenDeriveCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Role   string       `required:"true" placeholder:"ROLE" help:"The token's role: read or write."`
	Bucket string       `required:"true" placeholder:"NAME" help:"The bucket."`
	Prefix base.RawText `required:"true" placeholder:"TEXT" help:"Prefix of the keys, such as ann/. A final letter or digit selects one key."`
	TTL    string       `name:"ttl" default:"15m" placeholder:"TIME" help:"Lifetime, at most 1h."`
	Rate   uint32       `placeholder:"COUNT" help:"Maximum requests per second on each node."`

	MaxValue    uint32 `placeholder:"BYTES" help:"Maximum size of a value that the token may write."`
	ByteRate    uint32 `placeholder:"BYTES" help:"Maximum bytes per second on each node, sent and received."`
	NoOverrides bool   `help:"Forbid overriding the bucket's quorums, durability and TTL."`
}

// Help returns the long description that --help prints for the command.
func (*tokenDeriveCmd) Help() string {
	return `Your own token must have the role for the bucket. Revoking it revokes the derived token too.

Examples:
  starling token derive --role write --bucket notes --prefix ann/ --token-file backend.token`
}

// Run derives a token.
func (c *tokenDeriveCmd) Run(ctx context.Context, env *base.Env) error {
	body := map[string]any{
		"role": c.Role, "bucket": c.Bucket, "prefix": jsontext.Text(c.Prefix), "ttl": c.TTL, "rate": c.Rate,
		"max_value": c.MaxValue, "byte_rate": c.ByteRate, "no_overrides": c.NoOverrides,
	}
	var out schema.DerivedToken
	if err := sendAccessRequest(ctx, c.ClusterFlags, http.MethodPost, "/tokens/derive", body, &out); err != nil {
		return err
	}
	if c.IsJSON() {
		return c.Print(env.Stdout, out, nil)
	}
	_, err := fmt.Fprintln(env.Stdout, out.Token)
	return err
}

// printUnreached lists the nodes that have not yet received a change to the tokens or to the authentication
// setting.
func printUnreached(p *base.Page, h schema.Propagation) {
	if len(h.Unheard) > 0 {
		p.Linef("not yet applied on %s: a node that is down gets the change when it starts", strings.Join(h.Unheard, " "))
	}
}

type tokenListCmd struct {
	base.ClusterFlags
	base.OutputFlags
}

// Run lists tokens.
func (c *tokenListCmd) Run(ctx context.Context, env *base.Env) error {
	var out struct {
		Tokens []schema.AccessToken `json:"tokens"`
	}
	if err := sendAccessRequest(ctx, c.ClusterFlags, http.MethodGet, "/tokens", nil, &out); err != nil {
		return err
	}
	return c.Print(env.Stdout, out.Tokens, func(p *base.Page) {
		if len(out.Tokens) == 0 {
			p.Linef("there are no access tokens: create one with starling token create")
			return
		}
		p.AddRow("TOKEN", "ROLE", "BUCKETS", "RATE", "EXPIRES", "CREATED", "LAST USED", "LABEL")
		for _, t := range out.Tokens {
			rate := cmp.Or(strings.TrimPrefix(strconv.FormatUint(uint64(t.Rate), 10), "0"), "-")
			p.AddRow(t.Name+"...", t.Role, formatBuckets(t), rate, formatExpiry(t), t.Made.UTC().Format(time.DateOnly),
				formatLastUse(t), cmp.Or(t.Label, "-"))
		}
	})
}

type tokenRevokeCmd struct {
	base.ClusterFlags
	base.OutputFlags

	Token []string `arg:"" help:"The tokens, or their prefixes: st_ and the next 8 characters."`
}

// revokedInfo is the JSON output for one revoked token.
type revokedInfo struct {
	schema.Propagation

	Name string `json:"name"`
}

// Run revokes tokens.
func (c *tokenRevokeCmd) Run(ctx context.Context, env *base.Env) error {
	out := make([]revokedInfo, len(c.Token))
	for i, token := range c.Token {
		if err := sendAccessRequest(ctx, c.ClusterFlags, http.MethodDelete, "/tokens/"+escapedTokenName(token), nil, &out[i]); err != nil {
			return err
		}
	}
	return c.Print(env.Stdout, out, func(p *base.Page) {
		for _, r := range out {
			p.Linef("%s... is revoked; applied on %s", r.Name, strings.Join(r.Known, " "))
			printUnreached(p, r.Propagation)
		}
	})
}
