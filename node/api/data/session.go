package data

import (
	"errors"

	"github.com/starling-kv/starling/coordinator/message"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/node/api/httpd"
	"github.com/starling-kv/starling/node/api/schema"
	"github.com/starling-kv/starling/vclock"
)

// newSession is the value of the session header that starts a session.
const newSession = "new"

var errOnlyValuesInSession = httpd.BadRequest(
	"sessions cover only values under /kv/ and /batch, and no collections: remove the header " + schema.HeaderSession)

func (f *requestHeaders) setSession(value []byte) error {
	if f.hasSession {
		return httpd.BadRequest(schema.HeaderSession + " is given twice: send only the larger token")
	}
	f.session, f.hasSession = string(value), true
	return nil
}

// joinSession makes the call part of the session that its header names, if any. The response then carries the new token.
func (c *call) joinSession(x *httpd.Exchange) error {
	if !c.hasSession {
		return nil
	}
	if c.params.items {
		return errOnlyValuesInSession
	}
	s, keyring := new(message.Session), c.keyring
	if c.session != newSession {
		after, err := keyring.OpenSession(c.session)
		if err != nil {
			return explainBadSession(err)
		}
		s.After = kv.HLC(after)
	}
	c.params.Session = s
	x.SessionToken = func() string { return keyring.SealSession(uint64(s.Token())) }
	return nil
}

func explainBadSession(err error) error {
	problem := "is malformed"
	switch {
	case errors.Is(err, vclock.ErrTokenExpired):
		problem = "has expired"
	case errors.Is(err, vclock.ErrTokenForged):
		problem = "was not issued by this cluster, or was signed with a former secret"
	}
	return &kv.Error{
		Code:    kv.CodeBadSession,
		Message: "the session token " + problem + ": send the token of the last response unchanged, or the word new to start a session",
	}
}
