package resp

import (
	"slices"

	"github.com/starling-kv/starling/internal/auth/access"
	"github.com/starling-kv/starling/node/resp/lua"
)

var connectionCommands = []command{
	{
		name: "auth", syntax: "[username] password", arity: -2, flags: fast | noAuth | noScript, run: onConnection(authenticate),
		summary: "Says who the client is.", differs: "The password is a token of the cluster. The user name means nothing.",
	},
	{
		name: "client", arity: -2, summary: "Is about connections.",
		subs: []command{
			{name: "getname", arity: 2, flags: noScript, run: onConnection(clientName), summary: "Returns the name of the connection."},
			{name: "id", arity: 2, flags: noScript, run: onConnection(clientID), summary: "Returns the number of the connection."},
			helpSub(),
			{name: "info", arity: 2, flags: noScript, run: onConnection(clientInfo), summary: "Describes the connection."},
			{
				name: "kill", syntax: "ip:port | [ID client-id] [ADDR ip:port] [LADDR ip:port] [SKIPME YES | NO]", arity: -3,
				flags: noScript | admin, run: onConnection(kill),
				summary: "Closes connections of the node.",
			},
			{
				name: "list", syntax: "[TYPE type] [ID client-id [client-id ...]]", arity: -2, flags: noScript | admin, run: onConnection(listClients),
				summary: "Describes the connections of the node.",
			},
			{name: "no-evict", syntax: "ON | OFF", arity: 3, flags: noScript, run: accept, summary: "Does nothing: nobody is evicted."},
			{name: "no-touch", syntax: "ON | OFF", arity: 3, flags: noScript, run: accept, summary: "Does nothing: nothing is evicted."},
			{name: "reply", syntax: "ON | OFF | SKIP", arity: 3, flags: noScript, run: onConnection(silence), summary: "Says whether commands are answered."},
			{name: "setinfo", syntax: "LIB-NAME name | LIB-VER version", arity: 4, flags: noScript, run: onConnection(setLibrary), summary: "Names the library."},
			{name: "setname", syntax: "name", arity: 3, flags: noScript, run: onConnection(setName), summary: "Names the connection."},
			{
				name: "unblock", syntax: "client-id [TIMEOUT | ERROR]", arity: -3, flags: noScript | admin, run: onConnection(unblock),
				summary: "Has a client of the node wait no more.",
			},
		},
	},
	{
		name: "echo", syntax: "message", arity: 2, flags: fast, run: echo,
		summary: "Answers the message.",
	},
	{
		name: "hello", syntax: "[protover [AUTH username password] [SETNAME clientname]]", arity: -1,
		flags: fast | noAuth | noScript, run: onConnection(hello),
		summary: "Chooses the protocol, and tells of the server.",
	},
	{
		name: "ping", syntax: "[message]", arity: -1, flags: fast, run: ping,
		summary: "Answers PONG, or the message.",
	},
	{
		name: "quit", arity: -1, flags: fast | noAuth | noScript | noMulti, run: onConnection(quit),
		summary: "Closes the connection.",
	},
	{
		name: "reset", arity: 1, flags: fast | noAuth | noScript | noMulti, run: onConnection(reset),
		summary: "Makes the connection as it was at its beginning.",
	},
	{
		name: "select", syntax: "index", arity: 2, flags: fast | session, run: onConnection(selectDB),
		summary: "Chooses the database, which is a bucket.",
	},
}

// redisVersion is that of the Redis whose commands these are: clients go by it.
const redisVersion = lua.Version

// authenticate answers AUTH. Who needs no token may show one all the same.
func authenticate(c *call) error {
	if len(c.args) > 3 {
		return errSyntax
	}
	if err := c.client.show(c.args[len(c.args)-1]); err != nil {
		return err
	}
	c.ok()
	return nil
}

func hello(c *call) error {
	resp3 := c.resp3
	if len(c.args) > 1 {
		n, err := c.integer(1)
		if err != nil {
			return failf("Protocol version is not an integer or out of range")
		}
		if n != 2 && n != 3 {
			return failure("NOPROTO unsupported protocol version")
		}
		resp3 = n == 3
	}
	if err := c.introduced(); err != nil {
		return err
	}
	c.client.speak(resp3)
	c.welcome()
	return nil
}

// introduced reads what HELLO says of the client.
func (c *call) introduced() error {
	var named []byte
	for i := 2; i < len(c.args); i++ {
		switch {
		case c.is(i, "AUTH") && i+2 < len(c.args):
			i += 2
			if err := c.client.show(c.args[i]); err != nil {
				return err
			}
		case c.is(i, "SETNAME") && i+1 < len(c.args):
			i++
			named = c.args[i]
		default:
			return failf("Syntax error in HELLO option '%.128s'", c.args[i])
		}
	}
	if err := c.client.visitor.Known(); access.Passes(err) { // the node has not heard yet who has access
		return err
	}
	if !c.client.known {
		return failure("NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO <proto> AUTH <user> <pass> " +
			"option can be used to authenticate the client and select the RESP protocol version at the same time")
	}
	if named != nil {
		return c.client.call(named)
	}
	return nil
}

// welcome answers what the server is.
func (c *call) welcome() {
	version := int64(2)
	if c.resp3 {
		version = 3
	}
	c.pairs(7)
	c.text("server")
	c.text("redis")
	c.text("version")
	c.text(redisVersion)
	c.text("proto")
	c.int(version)
	c.text("id")
	c.int(c.client.id)
	c.text("mode")
	c.text("standalone")
	c.text("role")
	c.text("master")
	c.text("modules")
	c.array(0)
}

func ping(c *Call) error {
	if own, ok := c.Session.(*call); ok && !c.resp3 && own.client.listening() > 0 && len(c.args) < 3 { // it awaits messages
		c.texts([]string{"pong", string(slices.Concat(c.args[1:]...))})
		return nil
	}
	switch len(c.args) {
	case 1:
		c.status("PONG")
	case 2:
		c.bulk(c.args[1])
	default:
		return wrongArity("ping")
	}
	return nil
}

func echo(c *Call) error {
	c.bulk(c.args[1])
	return nil
}

func quit(c *call) error {
	c.client.quits = true
	c.ok()
	return nil
}

func reset(c *call) error {
	c.client.reset()
	c.status("RESET")
	return nil
}

func selectDB(c *call) error {
	n, err := c.integer(1)
	if err != nil {
		return err
	}
	if n < 0 || n >= int64(len(c.server.Buckets)) {
		return failf("DB index is out of range: redis-buckets names %d", len(c.server.Buckets))
	}
	c.client.choose(int(n))
	c.ok()
	return nil
}
