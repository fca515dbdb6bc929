package redis

import (
	"bytes"
	"crypto/tls"
	"slices"
	"time"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/internal/netio/tlsport"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
)

// Redis clients are authenticated and authorized with the cluster's access tokens, like HTTP clients.

// handshakeTimeout limits the duration of the TLS handshake.
const handshakeTimeout = 10 * time.Second

// checkAccess runs after every read. It starts TLS if the client's first bytes are a TLS handshake. It also
// checks the client's access again, because authentication may have been turned on or off, or a token
// revoked.
func (c *client) checkAccess() error {
	if !c.receivedData {
		c.receivedData = true
		if err := c.startTLS(); err != nil {
			return err
		}
	}
	if err := c.checkEncryption(&c.visitor); err != nil {
		return err
	}
	refusal := c.visitor.Authenticate()
	if authenticated := refusal == nil; authenticated != c.authenticated {
		c.setAuthenticated(authenticated)
	}
	if c.loading = nil; access.IsTransient(refusal) {
		c.loading = refusal
	}
	if c.authenticated && !c.leftPreAuth {
		return c.admitConnection()
	}
	return nil
}

func (c *client) startTLS() error {
	if !tlsport.IsHandshake(c.buf) {
		return nil
	}
	secured, err := c.server.TLS.Handshake(c.raw, bytes.Clone(c.buf), handshakeTimeout)
	if err != nil {
		return err
	}
	c.conn, c.buf = secured, c.buf[:0]
	return c.conn.SetWriteDeadline(time.Time{})
}

// checkEncryption returns an error if a client on another machine needs a token, and has no TLS to protect it. v is the client's
// session, or the hub's copy of it.
func (c *client) checkEncryption(v *access.Session) error {
	if v.IsLocal() || !v.NeedsToken() {
		return nil
	}
	if _, encrypted := c.conn.(interface{ ConnectionState() tls.ConnectionState }); encrypted {
		return nil
	}
	message := "DENIED clients on other machines must use TLS: connect with rediss:// or --tls"
	if c.server.Gate.Policy() == access.LocalOnly {
		message += ", and send an access token as the password; " + access.LocalOnlyAdvice
	}
	return proto.Error(message)
}

// authenticateWith makes token the client's credential. If the token is rejected, the client keeps its
// previous one.
func (c *client) authenticateWith(token []byte) error {
	before := c.visitor
	c.visitor.SetToken(token)
	switch err := c.visitor.Authenticate(); {
	case access.IsTransient(err):
		c.visitor = before
		return err
	case err != nil:
		c.server.Audit.Refused(c.visitor.Name(), c.raw.RemoteAddr(), "redis AUTH", err)
		c.visitor = before
		return proto.Error("WRONGPASS " + err.Error())
	}
	if err := c.admitConnection(); err != nil {
		c.visitor = before
		return err
	}
	if c.subscriptionCount() > 0 || c.tracking != nil {
		c.server.Hub.updateVisitor(c)
	}
	c.setAuthenticated(true)
	c.loading = nil
	return nil
}

// unauthenticatedError returns the error for a command that an unauthenticated client may not run.
func (c *client) unauthenticatedError() error {
	if c.loading != nil {
		return c.loading
	}
	if err := c.visitor.Authenticate(); err != nil && c.visitor.HasToken() {
		return err
	}
	return proto.Error("NOAUTH Authentication required.")
}

// passesWhileLoading reports whether cmd may run although the node has not loaded the access tokens yet.
// SELECT and MULTI may, because they touch no data and later commands depend on them. If they were refused, a
// pipelining client would go on to write to the wrong database, or outside its transaction.
func (c *call) passesWhileLoading(cmd *command.Spec) bool {
	return c.client.loading != nil && slices.Contains([]string{"select", "multi", "discard", "exec"}, cmd.Name)
}

// authorizeCommand returns an error unless the client's token allows the command in the bucket.
func (c *call) authorizeCommand(cmd *command.Spec, bucket string) error {
	needs := access.Read
	switch {
	case cmd.Flags&command.Admin != 0:
		needs, bucket = access.Admin, ""
	case cmd.Flags&command.NeedsWriteAll != 0:
		needs, bucket = access.Write, ""
	case cmd.Flags&(command.Writes|command.NeedsWrite) != 0:
		needs = access.Write
	case cmd.Flags&command.NoAuth != 0, c.passesWhileLoading(cmd):
		return nil
	// The command needs no role, but does need a valid token. Check the token for each command, because
	// authentication may have been turned on since the client connected.
	case cmd.Flags&(command.Reads|command.PubSub|command.NeedsRead) == 0:
		return c.client.visitor.Authenticate()
	}
	return c.requireRole(needs, bucket)
}

// requireRole returns an error unless the client's token grants the role in the bucket. It records refusals
// in the audit log.
func (c *call) requireRole(needs access.Role, bucket string) error {
	err := c.client.visitor.Authorize(needs, bucket)
	if err != nil && !access.IsTransient(err) {
		c.server.Audit.Refused(c.client.visitor.Name(), c.client.raw.RemoteAddr(), "redis "+command.Lower(c.Args[0]), err)
	}
	return err
}
