package resp

import (
	"bytes"
	"crypto/tls"
	"errors"
	"net"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/netio/tlsport"
)

// This file says who may come, and what they may do: the tokens of the cluster decide, as
// they do over HTTP.

// handshakeTime bounds the beginning of TLS.
const handshakeTime = 10 * time.Second

// secure begins TLS if the client has: what came first tells. Whenever something has come, it
// is judged anew who may: the cluster may have been opened or closed, and a token revoked.
func (c *client) secure() error {
	if !c.begun {
		c.begun = true
		from, ok := c.raw.RemoteAddr().(*net.TCPAddr)
		c.here = ok && from.IP.IsLoopback()
		if err := c.handshake(); err != nil {
			return err
		}
	}
	if !c.here {
		if err := c.welcomed(); err != nil {
			return err
		}
	}
	if known := c.visitor.Known() == nil; known != c.known {
		c.identify(known)
	}
	if c.known && !c.served {
		c.served = true
		c.guest.Belongs()
	}
	return nil
}

func (c *client) handshake() error {
	if !tlsport.Begins(c.buf) {
		return nil
	}
	secured, err := c.server.TLS.Handshake(c.raw, bytes.Clone(c.buf), handshakeTime)
	if err != nil {
		return err
	}
	c.conn, c.buf = secured, c.buf[:0]
	return c.conn.SetWriteDeadline(time.Time{})
}

// welcomed refuses who comes from another machine, unless the cluster asks for tokens and
// the connection hides them.
func (c *client) welcomed() error {
	if !c.server.Gate.Closed() {
		return failure("DENIED whoever reaches this port could do everything: an admin closes the cluster to who has no access token with " +
			"starling access close, or connect from the node's own machine")
	}
	if _, encrypted := c.conn.(interface{ ConnectionState() tls.ConnectionState }); !encrypted {
		return failure("DENIED from other machines this needs TLS: connect with rediss:// or --tls")
	}
	return nil
}

// show has the client show a token from now on.
func (c *client) show(token []byte) error {
	before := c.visitor
	c.visitor.Show(token)
	switch err := c.visitor.Known(); {
	case access.Passes(err):
		c.visitor = before
		return err
	case err != nil:
		c.server.Audit.Refused(c.visitor.Name(), c.raw.RemoteAddr(), "redis AUTH", err)
		c.visitor = before
		return failure("WRONGPASS " + err.Error())
	}
	if c.listening() > 0 {
		c.server.Hub.recognize(c)
	}
	c.identify(true)
	return nil
}

// stranger is the error of a command for which the client must have said who it is.
func (c *client) stranger() error {
	if err := c.visitor.Known(); access.Passes(err) || err != nil && c.visitor.Shows() {
		return err
	}
	return failure("NOAUTH Authentication required.")
}

// may refuses a command that the client's token does not allow in the bucket.
func (c *call) may(cmd *command, bucket string) error {
	needs := access.Read
	switch {
	case cmd.flags&admin != 0:
		needs, bucket = access.Admin, ""
	case cmd.flags&everywhere != 0:
		needs, bucket = access.Write, ""
	case cmd.flags&(writes|asWriter) != 0:
		needs = access.Write
	case cmd.flags&noAuth != 0:
		return nil
	case cmd.flags&(reads|pubsub|asReader) == 0: // of no bucket; the cluster may have been closed since the client came
		return c.client.visitor.Known()
	}
	return c.allows(needs, bucket)
}

// allows refuses what needs a role in a bucket that the client's token does not give.
func (c *call) allows(needs access.Role, bucket string) error {
	err := c.client.visitor.May(needs, bucket)
	if err != nil && !access.Passes(err) {
		c.server.Audit.Refused(c.client.visitor.Name(), c.client.raw.RemoteAddr(), "redis "+lower(c.args[0]), err)
	}
	return err
}

// refusedBy is the first word of what a client is told who is refused.
func refusedBy(r *access.RefusedError) string {
	switch r.Why {
	case access.Lacks:
		return "NOPERM"
	case access.NotHeard:
		return "LOADING"
	case access.TooMany:
		return "ERR"
	case access.ShowsNone, access.Unknown, access.Expired:
	}
	return "NOAUTH"
}

// explainAccess returns what a client is told whom the gate refuses.
func explainAccess(err error) (text string, ok bool) {
	r, ok := errors.AsType[*access.RefusedError](err)
	if !ok {
		return "", false
	}
	return refusedBy(r) + " " + r.Error(), true
}
