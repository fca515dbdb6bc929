package admin

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/parse"
	"github.com/starling-kv/starling/node/api/schema"
)

// Access is who may do what, as all nodes know it. Its changes return once all nodes that
// are alive have stored them. Their errors may match [access.ErrRefused].
type Access interface {
	// Table returns what this node knows, at once.
	Table() access.Table
	// Create makes a token. Nobody can find out its text again.
	Create(ctx context.Context, g access.Grant) (text string, token access.Token, h schema.Hearing, err error)
	// Revoke takes the token of a name out of force. The error may match [access.ErrUnknown].
	Revoke(ctx context.Context, name string) (schema.Hearing, error)
	// Set opens or closes the cluster.
	Set(ctx context.Context, closed bool) (schema.Hearing, error)
}

// accessTimeout bounds a change of who has access: all nodes are asked, some again and again.
const accessTimeout = 15 * time.Second

const (
	// maxObjectBytes is the longest form of what a token allows, in bytes.
	maxObjectBytes = 64 << 10
	accessExample  = `{"closed": true}`
	tokenExample   = `{"role": "write", "buckets": ["carts"], "ttl": "720h", "rate": 100}` //nolint:gosec // no credential
)

// defaultTokenTTL is how long a token lives that is given no other life.
const defaultTokenTTL = 90 * 24 * time.Hour

func newAccessToken(t access.Token) schema.AccessToken {
	out := schema.AccessToken{Name: t.Name, Role: t.Role.String(), Buckets: t.Buckets, Rate: t.Rate, Made: new(t.Made.UTC())}
	if !t.Until.IsZero() {
		out.Until = new(t.Until.UTC())
	}
	return out
}

// listTokens answers with the tokens in force.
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

// createToken makes a token, and answers with its text.
func (s *Service) createToken(x *httpd.Exchange) error {
	var in struct {
		Role    string         `json:"role"`
		Buckets []string       `json:"buckets"`
		TTL     *parse.JSONTTL `json:"ttl"`
		Rate    uint32         `json:"rate"`
	}
	if err := readObject(x, &in, tokenExample); err != nil {
		return err
	}
	role, err := access.ParseRole(in.Role)
	if err != nil {
		return httpd.BadRequest(err.Error())
	}
	g := access.Grant{Role: role, Buckets: in.Buckets, Rate: in.Rate}
	switch now := time.Now(); {
	case in.TTL == nil:
		g.Until = now.Add(defaultTokenTTL)
	case in.TTL.Duration > 0:
		g.Until = now.Add(in.TTL.Duration)
	}
	if _, err := g.Checked(time.Now()); err != nil {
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
		schema.Hearing
	}{newAccessToken(token), h}
	out.Token = text
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// revokeToken takes a token out of force.
func (s *Service) revokeToken(x *httpd.Exchange) error {
	if _, err := parse.Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	name := string(x.Path)
	if !access.IsName(name) {
		return httpd.BadRequest("name the token by its first 11 characters, as in the list of GET /tokens")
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

// setAccess opens or closes the cluster.
func (s *Service) setAccess(x *httpd.Exchange) error {
	var in schema.AccessState
	if err := readObject(x, &in, accessExample); err != nil {
		return err
	}
	if in.Closed == nil {
		return httpd.BadRequest("say whether the cluster is to be closed: " + accessExample)
	}
	ctx, cancel := x.WithTimeout(accessTimeout)
	defer cancel()
	h, err := s.Access.Set(ctx, *in.Closed)
	if err != nil {
		return accessChangeError(x, err)
	}
	x.AuditDetail = fmt.Sprintf(" closed=%t", *in.Closed)
	x.RespondJSON(fasthttp.StatusOK, schema.AccessState{Hearing: h, Closed: in.Closed})
	return nil
}

// accessChangeError says in HTTP why who has access was not changed.
func accessChangeError(x *httpd.Exchange, err error) error {
	switch {
	case errors.Is(err, access.ErrUnknown):
		return &kv.Error{Code: kv.CodeNotFound, Message: err.Error()}
	case errors.Is(err, access.ErrRefused):
		return refusedError(err.Error())
	}
	x.Attempted = true // it may be stored, and others may hear of it
	return err
}
