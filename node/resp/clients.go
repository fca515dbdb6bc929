package resp

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"time"
)

// This file answers CLIENT: what connections say of themselves, and what a node tells of
// its connections.

// told is what a client has said of itself. It is replaced, never changed: other
// connections may list it.
type told struct {
	name, library, version string

	db    int
	resp3 bool
}

// tell changes what the client has said of itself.
func (c *client) tell(change func(*told)) {
	next := told{}
	if t := c.told.Load(); t != nil {
		next = *t
	}
	change(&next)
	c.told.Store(&next)
}

// call names the connection.
func (c *client) call(name []byte) error {
	if !printable(name) {
		return failf("Client names cannot contain spaces, newlines or special characters, and have %d bytes at most.", maxTold)
	}
	c.tell(func(t *told) { t.name = string(name) })
	return nil
}

// maxTold bounds each thing that a client says of itself.
const maxTold = 1 << 10

func printable(name []byte) bool {
	return len(name) <= maxTold && !slices.ContainsFunc(name, func(b byte) bool { return b < '!' || b > '~' })
}

func clientName(c *call) error {
	if name := c.client.told.Load().name; name != "" {
		c.text(name)
	} else {
		c.null()
	}
	return nil
}

func setName(c *call) error {
	if err := c.client.call(c.args[2]); err != nil {
		return err
	}
	c.ok()
	return nil
}

func setLibrary(c *call) error {
	change := func(t *told) { t.library = c.word(3) }
	if c.is(2, "LIB-VER") {
		change = func(t *told) { t.version = c.word(3) }
	} else if !c.is(2, "LIB-NAME") {
		return failf("Unrecognized option '%.128s'", c.args[2])
	}
	if !printable(c.args[3]) {
		return failf("%s cannot contain spaces, newlines or special characters, and has %d bytes at most.", lower(c.args[2]), maxTold)
	}
	c.client.tell(change)
	c.ok()
	return nil
}

func clientID(c *call) error {
	c.int(c.client.id)
	return nil
}

func clientInfo(c *call) error {
	c.verbatim(c.client.String())
	return nil
}

func listClients(c *call) error {
	wanted := func(*client) bool { return true }
	switch {
	case len(c.args) == 2:
	case c.is(2, "ID") && len(c.args) > 3:
		ids := map[int64]bool{}
		for _, word := range c.args[3:] {
			if id, err := parseInteger(word); err == nil {
				ids[id] = true
			}
		}
		wanted = func(other *client) bool { return ids[other.id] }
	case c.is(2, "TYPE") && len(c.args) == 4: // there are no replicas among them
		wanted = func(*client) bool { return c.is(3, "normal") }
	default:
		return errSyntax
	}
	var list strings.Builder
	for _, other := range c.server.all() {
		if wanted(other) {
			list.WriteString(other.String())
		}
	}
	c.verbatim(list.String())
	return nil
}

// String describes the connection in the line of CLIENT LIST.
func (c *client) String() string {
	t := c.told.Load()
	protocol, flag := 2, 'N'
	if t.resp3 {
		protocol = 3
	}
	if c.server.Waits.has(c) {
		flag = 'b'
	}
	return fmt.Sprintf("id=%d addr=%v laddr=%v fd=0 name=%s age=%d idle=%d flags=%c db=%d sub=0 psub=0 multi=-1 resp=%d "+
		"lib-name=%s lib-ver=%s\n",
		c.id, c.raw.RemoteAddr(), c.raw.LocalAddr(), t.name, int(time.Since(c.since).Seconds()),
		time.Now().Unix()-c.used.Load(), flag, t.db, protocol, t.library, t.version)
}

// target says which connections CLIENT KILL closes.
type target struct {
	id            int64
	address, here string // of the client, and of this end
	spares        *client
}

func (c *call) target() (t target, err error) {
	if len(c.args) == 3 { // the old form
		return target{address: c.word(2)}, nil
	}
	t.spares = c.client
	for i := 2; i < len(c.args) && err == nil; i += 2 {
		switch {
		case i+1 == len(c.args):
			err = errSyntax
		case c.is(i, "ID"):
			t.id, err = c.integer(i + 1)
		case c.is(i, "ADDR"):
			t.address = c.word(i + 1)
		case c.is(i, "LADDR"):
			t.here = c.word(i + 1)
		case !c.is(i, "SKIPME"):
			err = errSyntax
		case c.is(i+1, "NO"):
			t.spares = nil
		}
	}
	return t, err
}

func (t target) means(c *client) bool {
	switch {
	case c == t.spares || t == (target{spares: t.spares}):
		return false
	case t.id != 0 && t.id != c.id, t.address != "" && t.address != c.raw.RemoteAddr().String():
		return false
	}
	return t.here == "" || t.here == c.raw.LocalAddr().String()
}

// unblock has a client wait no more, as if its time were up, or with an error.
func unblock(c *call) error {
	why := errTimeIsUp
	if len(c.args) == 4 && c.is(3, "ERROR") {
		why = failure("UNBLOCKED client unblocked via CLIENT UNBLOCK")
	} else if len(c.args) > 4 || len(c.args) == 4 && !c.is(3, "TIMEOUT") {
		return failf("CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
	}
	id, err := c.integer(2)
	if err != nil {
		return err
	}
	all := c.server.all()
	at := slices.IndexFunc(all, func(other *client) bool { return other.id == id })
	c.yes(at >= 0 && c.server.Waits.unblock(all[at], why))
	return nil
}

func kill(c *call) error {
	t, err := c.target()
	if err != nil {
		return err
	}
	c.server.Audit.Done(c.client.visitor.Name(), c.client.raw.RemoteAddr(), "redis "+string(bytes.Join(c.args, []byte(" "))), nil)
	killed := int64(0)
	for _, other := range c.server.all() {
		if !t.means(other) {
			continue
		}
		killed++
		if other == c.client {
			other.quits = true // once it is answered
		} else {
			_ = other.raw.Close()
		}
	}
	switch {
	case len(c.args) > 3:
		c.int(killed)
	case killed == 0:
		return failf("No such client")
	default:
		c.ok()
	}
	return nil
}

// silent says which answers a client does not want.
type silent uint8

const (
	heard  silent = iota // it wants all
	muted                // it wants none
	skips                // it does not want the next
	skips2               // nor the one of the command that asks for this
)

func silence(c *call) error {
	switch {
	case c.is(2, "ON"):
		c.client.silent = heard
	case c.is(2, "OFF"):
		c.client.silent = muted
	case c.is(2, "SKIP"):
		c.client.silent = skips2
	default:
		return errSyntax
	}
	c.ok()
	return nil
}

// wants reports whether the client wants the answer to the command that was just done.
func (c *client) wants() bool {
	switch c.silent {
	case muted:
		return false
	case skips2:
		c.silent = skips
		return false
	case skips:
		c.silent = heard
		return false
	case heard:
	}
	return true
}

// accept answers that all is done where there is nothing to do.
func accept(c *Call) error {
	c.ok()
	return nil
}
