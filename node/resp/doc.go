// Package resp serves clients of Redis: they use the cluster at any node, by the
// commands they know. Commands are made of the operations that HTTP calls, too; nothing is
// decided here that concerns replicas.
//
// # From socket to answer
//
// A [client] reads what has come, the parser parts it into commands without copying them,
// dispatch finds each in the table and has its handler answer into the buffer of the
// connection, which is sent once nothing is left to do.
//
// # How a family of commands is added
//
// A family is a file with a table, such as hashes.go, and a test of it. The table goes into
// families in table.go: that is all. Dispatch, COMMAND, access rights and the page
// docs/redis.md come from it.
//
//	{
//		name: "hget", syntax: "key field", arity: 3, flags: reads | fast, keys: OneKey, run: hget,
//		summary: "Returns the value of a field.",
//	},
//
// The handler gets a call: its words (key, word, value, integer, float, is), the operations
// (look, edit, remove, and data for the rest) and the answer (int, bulk, array, pairs and
// so on, which choose between RESP2 and RESP3). An answer is written in the order in which
// the client reads it: array(2), then its two values.
//
//		func hget(c *call) error {
//			found, err := c.lookUp(c.key(1), kv.ItemHash, c.args[2])
//			if err != nil {
//				return err
//			}
//			c.shown(found[0])
//			return nil
//		}
//
//	  - look and edit see to WRONGTYPE: a command works on its own kind if the key has it, and
//	    fails only if the key has others alone.
//	  - items.go has what hashes, sets and sorted sets share: readItems, list, drawn, drop. Names
//	    of items are kept otherwise than they are given: named sees to that.
//	  - A handler returns errors. Those that clients know are in errors.go, failf makes
//	    others, and errors of the cluster find their words by themselves. What was answered
//	    before does not count then.
//	  - The words of a command are gone once the handler has returned: key, word and value
//	    copy them.
//	  - What the command does otherwise than a single Redis goes into differs: it stands on
//	    the page.
//
// Its test stands in resptest, and asks a real node in both protocols.
package resp
