package admin

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/base/jsontext"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Access manages the cluster's access tokens and whether clients need one. The methods that make a change
// return once all live nodes have stored it. Their errors may match [access.ErrRefused].
type Access interface {
	// Table returns this node's copy of the access tokens and the authentication setting, without contacting
	// other nodes.
	Table() access.Table
	// Create creates a token and returns its secret text, which cannot be retrieved later.
	Create(ctx context.Context, g access.Grant) (text string, token access.Token, h schema.Propagation, err error)
	// Revoke revokes the token with the given name. The error may match [access.ErrUnknown].
	Revoke(ctx context.Context, name string) (schema.Propagation, error)
	// Restore adds the tokens of a table from a backup: see [access.Table.Restore].
	Restore(ctx context.Context, saved access.Table) (schema.Propagation, error)
	// Set turns authentication on if the argument closed is true, and off otherwise.
	Set(ctx context.Context, closed bool) (schema.Propagation, error)
}

// accessTimeout limits the time for changing the access tokens or the authentication setting, which contacts
// all nodes and may retry.
const accessTimeout = 15 * time.Second

const (
	// maxObjectBytes is the size limit of a JSON body that readObject reads.
	maxObjectBytes = 64 << 10
	accessExample  = `{"closed": true}`
	tokenExample   = `{"role": "write", "buckets": ["carts"], "ttl": "720h", "rate": 100}` //nolint:gosec // no credential
	deriveExample  = `{"role": "write", "bucket": "notes", "prefix": "ann/", "ttl": "15m"}`
)

// defaultTokenTTL is the lifetime of an access token that is created without a ttl.
const defaultTokenTTL = 90 * 24 * time.Hour

func newAccessToken(t access.Token) schema.AccessToken {
	out := schema.AccessToken{
		Name: t.Name, Role: t.Role.String(), Buckets: t.Buckets, Rate: t.Rate, Made: new(t.Created.UTC()), Label: t.Label,
	}
	if !t.LastUsed.IsZero() {
		out.LastUsed = new(t.LastUsed.UTC())
	}
	if !t.Until.IsZero() {
		out.Until = new(t.Until.UTC())
	}
	return out
}

// listTokens responds with the access tokens that are currently valid.
func (s *Service) listTokens(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	out := struct {
		Tokens []schema.AccessToken `json:"tokens"`
	}{Tokens: []schema.AccessToken{}}
	for _, t := range s.Access.Table().Tokens(time.Now()) {
		out.Tokens = append(out.Tokens, newAccessToken(t))
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// createToken creates an access token, and responds with its secret text.
func (s *Service) createToken(x *httpd.Exchange) error {
	var in struct {
		Role    string         `json:"role"`
		Buckets []string       `json:"buckets"`
		TTL     *parse.JSONTTL `json:"ttl"`
		Rate    uint32         `json:"rate"`
		Label   string         `json:"label"`
	}
	if err := readObject(x, &in, tokenExample); err != nil {
		return err
	}
	role, err := access.ParseRole(in.Role)
	if err != nil {
		return httpd.BadRequest(err.Error())
	}
	g := access.Grant{Role: role, Buckets: in.Buckets, Rate: in.Rate, Label: in.Label}
	switch now := time.Now(); {
	case in.TTL == nil:
		g.Until = now.Add(defaultTokenTTL)
	case in.TTL.Duration > 0:
		g.Until = now.Add(in.TTL.Duration)
	}
	if _, err := g.Normalize(time.Now()); err != nil {
		return httpd.BadRequest(err.Error())
	}
	ctx, cancel := x.WithTimeout(accessTimeout)
	defer cancel()
	text, token, h, err := s.Access.Create(ctx, g)
	if err != nil {
		return accessChangeError(x, err)
	}
	x.AuditDetail = " " + token.Name + ", " + token.Grant.String()
	out := struct {
		schema.AccessToken
		schema.Propagation
	}{newAccessToken(token), h}
	out.Token = text
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// defaultDerivedTTL is the lifetime of a token that is derived without a ttl.
const defaultDerivedTTL = 15 * time.Minute

// deriveToken responds with a token for one key prefix, whose parent is the client's token.
func (s *Service) deriveToken(x *httpd.Exchange) error {
	var in struct {
		schema.TokenLimits

		Role   string         `json:"role"`
		Bucket string         `json:"bucket"`
		Prefix jsontext.Text  `json:"prefix"`
		TTL    *parse.JSONTTL `json:"ttl"`
		Rate   uint32         `json:"rate"`
	}
	if err := readObject(x, &in, deriveExample); err != nil {
		return err
	}
	ttl := defaultDerivedTTL
	if in.TTL != nil {
		ttl = in.TTL.Duration
	}
	role, _ := access.ParseRole(in.Role) // Derive refuses an unknown role, and names the ones that it accepts
	text, until, err := x.Visitor().Derive(access.KeyGrant{
		Role: role, Bucket: in.Bucket, Prefix: string(in.Prefix), Until: time.Now().Add(ttl), Rate: in.Rate,
		Limits: access.Limits(in.TokenLimits),
	})
	if err != nil {
		return x.AuditRefusal(err)
	}
	x.RespondJSON(fasthttp.StatusOK, schema.DerivedToken{
		Token: text, Role: in.Role, Bucket: in.Bucket, Prefix: in.Prefix, Until: until.UTC(), Rate: in.Rate, TokenLimits: in.TokenLimits,
	})
	return nil
}

// revokeToken revokes the access token that the path names.
func (s *Service) revokeToken(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	name := string(x.Path)
	if !access.IsName(name) {
		return httpd.BadRequest("invalid token name: use the token's first 11 characters, as listed by GET /tokens")
	}
	ctx, cancel := x.WithTimeout(accessTimeout)
	defer cancel()
	h, err := s.Access.Revoke(ctx, name)
	if err != nil {
		return accessChangeError(x, err)
	}
	x.RespondJSON(fasthttp.StatusOK, struct {
		Name    string   `json:"name"`
		Revoked bool     `json:"revoked"`
		Known   []string `json:"known"`
		Unheard []string `json:"unheard,omitempty"`
	}{name, true, h.Known, h.Unheard})
	return nil
}

// setAccess turns authentication on or off.
func (s *Service) setAccess(x *httpd.Exchange) error {
	var in schema.AccessState
	if err := readObject(x, &in, accessExample); err != nil {
		return err
	}
	if in.Closed == nil {
		return httpd.BadRequest("missing field \"closed\": send JSON such as " + accessExample)
	}
	ctx, cancel := x.WithTimeout(accessTimeout)
	defer cancel()
	h, err := s.Access.Set(ctx, *in.Closed)
	if err != nil {
		return accessChangeError(x, err)
	}
	x.AuditDetail = fmt.Sprintf(" closed=%t", *in.Closed)
	x.RespondJSON(fasthttp.StatusOK, schema.AccessState{Propagation: h, Closed: in.Closed})
	return nil
}

// getAccessBackup responds with this node's table of access tokens, for a backup.
func (s *Service) getAccessBackup(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	x.RespondJSON(fasthttp.StatusOK, schema.AccessBackup{Table: s.Access.Table().Append(nil)})
	return nil
}

// restoreAccess adds the access tokens of a backup to the cluster.
func (s *Service) restoreAccess(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	body, err := x.ReadBody(s.Server.Limits().HeldBytes)
	if err != nil {
		return err
	}
	var in schema.AccessBackup
	var saved access.Table
	if err = parse.JSON(body, &in); err == nil {
		saved, err = access.Decode(in.Table)
	}
	if err != nil {
		return httpd.BadRequest("invalid request body: send a response of GET /backup/access: " + err.Error())
	}
	ctx, cancel := x.WithTimeout(accessTimeout)
	defer cancel()
	h, err := s.Access.Restore(ctx, saved)
	if err != nil {
		return accessChangeError(x, err)
	}
	x.AuditDetail = fmt.Sprintf(" tokens=%d", len(saved.Tokens(time.Now())))
	x.RespondJSON(fasthttp.StatusOK, h)
	return nil
}

// accessChangeError converts an error from changing the access tokens or the authentication setting to the
// error that the client receives.
func accessChangeError(x *httpd.Exchange, err error) error {
	switch {
	case errors.Is(err, access.ErrUnknown):
		return &kv.Error{Code: kv.CodeNotFound, Message: err.Error()}
	case errors.Is(err, access.ErrRefused):
		return refusedError(err.Error())
	}
	// The outcome is unknown: the change may be stored, and may still spread to other nodes.
	x.Attempted = true
	return err
}
