package api

import (
	"time"

	"github.com/valyala/fasthttp"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/api/schema"
)

// tokenLife is how long a token lives that is given no other life.
const tokenLife = 90 * 24 * time.Hour

func newTokenJSON(t access.Token) schema.AccessToken {
	out := schema.AccessToken{Name: t.Name, Role: t.Role.String(), Buckets: t.Buckets, Rate: t.Rate, Made: new(t.Made.UTC())}
	if !t.Until.IsZero() {
		out.Until = new(t.Until.UTC())
	}
	return out
}

// listTokens answers with the tokens in force.
func (s *Server) listTokens(x *Exchange) error {
	if _, err := Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	out := struct {
		Tokens []schema.AccessToken `json:"tokens"`
	}{Tokens: []schema.AccessToken{}}
	for _, t := range s.access.Table().Tokens(time.Now()) {
		out.Tokens = append(out.Tokens, newTokenJSON(t))
	}
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// createToken makes a token, and answers with its text.
func (s *Server) createToken(x *Exchange) error {
	var in struct {
		Role    string   `json:"role"`
		Buckets []string `json:"buckets"`
		TTL     *JSONTTL `json:"ttl"`
		Rate    uint32   `json:"rate"`
	}
	if err := readObject(x, &in, tokenExample); err != nil {
		return err
	}
	role, err := access.ParseRole(in.Role)
	if err != nil {
		return BadRequest(err.Error())
	}
	g := access.Grant{Role: role, Buckets: in.Buckets, Rate: in.Rate}
	switch now := time.Now(); {
	case in.TTL == nil:
		g.Until = now.Add(tokenLife)
	case in.TTL.Duration > 0:
		g.Until = now.Add(in.TTL.Duration)
	}
	if _, err := g.Checked(time.Now()); err != nil {
		return BadRequest(err.Error())
	}
	ctx, cancel := x.WithTimeout(accessTime)
	defer cancel()
	text, token, h, err := s.access.Create(ctx, g)
	if err != nil {
		return accessChangeError(x, err)
	}
	x.AuditDetail = " " + token.Name + ", " + token.Grant.String()
	out := struct {
		schema.AccessToken
		schema.Hearing
	}{newTokenJSON(token), h}
	out.Token = text
	x.RespondJSON(fasthttp.StatusOK, out)
	return nil
}

// revokeToken takes a token out of force.
func (s *Server) revokeToken(x *Exchange) error {
	if _, err := Query[struct{}](x.Query, nil); err != nil {
		return err
	}
	name := string(x.Path)
	if !access.IsName(name) {
		return BadRequest("name the token by its first 11 characters, as in the list of GET /tokens")
	}
	ctx, cancel := x.WithTimeout(accessTime)
	defer cancel()
	h, err := s.access.Revoke(ctx, name)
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
