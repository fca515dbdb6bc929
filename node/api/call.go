package api

import (
	"errors"
	"fmt"
	"net"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/kv"
	"github.com/starling-kv/starling/vclock"
)

// A call is a request on a key, understood.
type call struct {
	fields

	key     kv.Key
	params  keyParams
	keyring *vclock.Keyring
	token   vclock.Token
	visitor access.Visitor // of a batch
	from    net.Addr       // of a batch
}

// newCall reads all of a request on a key but its body.
func (s *DataService) newCall(x *Exchange, known []Param[keyParams]) (c call, err error) {
	if c.key, err = Key(x.Path); err != nil {
		return c, err
	}
	if c.params, err = parseKeyParams(x.Query, known); err != nil {
		return c, err
	}
	if c.fields, err = readFields(&x.Header, x.IsWrite()); err != nil {
		return c, err
	}
	x.WriteID = c.writeID
	if c.keyring = s.Keyring(); c.keyring == nil {
		return c, NotReady("this node does not belong to a cluster yet: ask another, or see /readyz?verbose")
	}
	if c.hasContext {
		c.token, err = c.keyring.Open(c.context, c.key.Bucket, c.key.Name)
	}
	return c, contextError(err)
}

// contextError puts what is wrong with a token into words for the client.
func contextError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, vclock.ErrTokenExpired):
		return &kv.Error{
			Code:    kv.CodeContextExpired,
			Message: "the context is too old to be verified: read the key again and use the context of that answer",
		}
	}
	return &kv.Error{
		Code:    kv.CodeBadContext,
		Message: fmt.Sprintf("%v: read the key again and use the context of that answer, for that key alone", err),
	}
}

// appendSealed appends the text of a token for the key of the call, or nothing for
// a token that says nothing.
func (c *call) appendSealed(dst []byte, t vclock.Token) []byte {
	if len(t.Seen) == 0 && len(t.Floor) == 0 {
		return dst
	}
	return c.keyring.AppendSeal(dst, t, c.key.Bucket, c.key.Name)
}

func (c *call) seal(t vclock.Token) string { return string(c.appendSealed(nil, t)) }

func (c *call) addContext(x *Exchange, t vclock.Token) {
	var buf [256]byte // a usual token is shorter
	if text := c.appendSealed(buf[:0], t); len(text) > 0 {
		x.AddHeaderBytes(HeaderContext, text)
	}
}

var errTooMany = Overloaded("as many requests are under way as this node keeps up with")

// read asks the coordinator for the key of the call.
func (s *DataService) read(x *Exchange, c *call) (coordinator.Got, error) {
	return s.KV.Get(s.Server.BaseContext(), coordinator.Get{
		Key: c.key, Options: c.params.Options, Floor: c.token.Floor, FloorReap: c.token.Reap, Monotonic: c.params.monotonic,
		Exact: c.params.exact, NoValues: x.IsHead(),
		Room: x,
	})
}

// write hands a write to the coordinator.
func (s *DataService) write(x *Exchange, c *call, p coordinator.Put) (coordinator.PutDone, error) {
	p.Key, p.Options, p.Token, p.Overwrite = c.key, c.params.Options, c.token, c.params.overwrite
	p.WriteID, p.First, p.Condition = c.writeID, c.first, c.condition()
	x.Attempted = true
	return s.KV.Put(s.Server.BaseContext(), p)
}

// enter waits until the server admits the call, and subtracts the wait from the call's timeout. If it returns nil, the
// caller must call the server's Leave.
func (s *DataService) enter(c *call) (err error) {
	c.params.Timeout, err = s.Server.Enter(c.params.Timeout)
	return err
}
