package client

import (
	"cmp"
	"context"
	"slices"
	"sync"
)

const headerSession = "X-Starling-Session"

// Session sends requests whose reads never go back in time, at any node and with any [Read.R]. A read reflects the
// session's earlier writes and reads, and everything that the authors of those values had seen in their own sessions.
// With R set to "1" or "local_quorum", most reads need only a nearby replica. Writes need a majority.
//
// A Session is safe for concurrent use, and need not be closed.
type Session struct {
	client *Client

	mu    sync.Mutex
	token string
}

// Session continues the session with the given token, or starts one if the token is empty. If the token is invalid or
// has expired, requests fail with the code bad_session.
func (c *Client) Session(token string) *Session {
	return &Session{client: c, token: cmp.Or(token, "new")}
}

// Token returns the text with which any client of the cluster can continue the session. It fits in a cookie.
func (s *Session) Token() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.token
}

// Get is [Client.Get] in the session.
func (s *Session) Get(ctx context.Context, key Key, r Read) (Object, error) {
	return s.client.Get(s.attachTo(ctx), key, r)
}

// Head is [Client.Head] in the session.
func (s *Session) Head(ctx context.Context, key Key, r Read) (Summary, error) {
	return s.client.Head(s.attachTo(ctx), key, r)
}

// GetOne is [Client.GetOne] in the session.
func (s *Session) GetOne(ctx context.Context, key Key, r Read) (Sibling, error) {
	return s.client.GetOne(s.attachTo(ctx), key, r)
}

// GetMerged is [Client.GetMerged] in the session.
func (s *Session) GetMerged(ctx context.Context, key Key, merge func([]Sibling) (Value, error), r Read) (Value, error) {
	return s.client.GetMerged(s.attachTo(ctx), key, merge, r)
}

// Put is [Client.Put] in the session.
func (s *Session) Put(ctx context.Context, key Key, v Value, w Write) (Written, error) {
	return s.client.Put(s.attachTo(ctx), key, v, w)
}

// Delete is [Client.Delete] in the session. It does not support [Write.Items].
func (s *Session) Delete(ctx context.Context, key Key, w Write) (Written, error) {
	return s.client.Delete(s.attachTo(ctx), key, w)
}

// Update is [Client.Update] in the session.
func (s *Session) Update(ctx context.Context, key Key, change func(Object) (Value, error), w Write) (Written, error) {
	return s.client.Update(s.attachTo(ctx), key, change, w)
}

// Patch is [Client.Patch] in the session.
func (s *Session) Patch(ctx context.Context, key Key, patch []byte, w Write) (Patched, error) {
	return s.client.Patch(s.attachTo(ctx), key, patch, w)
}

// Batch is [Client.Batch] in the session. Its requests count as concurrent.
func (s *Session) Batch(ctx context.Context, requests []BatchRequest, b Batch) ([]BatchResult, error) {
	return s.client.Batch(s.attachTo(ctx), requests, b)
}

// sessionKey is the context key under which a session reaches all the requests that one method of the client makes.
type sessionKey struct{}

func (s *Session) attachTo(ctx context.Context) context.Context {
	return context.WithValue(ctx, sessionKey{}, s)
}

// findSession returns the session of ctx, or nil.
func findSession(ctx context.Context) *Session {
	s, _ := ctx.Value(sessionKey{}).(*Session)
	return s
}

// pinSessionToken makes all attempts of a write send the same token. A newer one may cover data that is newer than the write ID,
// and fail the retry.
func (r *request) pinSessionToken(ctx context.Context) {
	if s := findSession(ctx); s != nil && r.isWrite() {
		r.header.set(headerSession, s.Token())
	}
}

// addToken returns req with the session's current token, unless it has a token already or s is nil.
func (s *Session) addToken(req *request) *request {
	if s == nil || req.header.has(headerSession) {
		return req
	}
	own := *req
	own.header = append(slices.Clip(req.header), field{headerSession, s.Token()})
	return &own
}

// advanceToken takes over the token of a response, unless s is nil.
func (s *Session) advanceToken(res response) {
	if s == nil {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.token = max(s.token, res.header.get(headerSession)) // concurrent requests may finish in any order
}
