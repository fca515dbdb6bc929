// Package command defines what all Redis command handlers share: the command table, the [Call] that a handler
// receives, and the [Session] through which it reaches the data.
//
// A handler runs in one of two places:
//
//   - On the client's node. That is cheaper, but serves only a command that just reads, or makes a single write.
//   - At the key's home, the replica that orders the key's writes. This is called a procedure. The handler
//     has exclusive access to the key, and all its writes are stored atomically.
//
// A handler need not know where it runs: [Storage] sends a command to the home if it would otherwise take several
// steps. The flag [RunsAtHome] saves the first attempt. A read-modify-write needs that flag, or must return
// [ErrNeedsHome] unless [Call.InProcedure] is set, so that a bucket without homes refuses it.
//
// # Adding a command
//
// Add a [Spec] to the list of its family, such as HashCommands in package datatypes. A new family also goes
// into commandFamilies in package redis. Dispatch, authorization, COMMAND and the table in docs/reference/redis.md
// follow from the Spec. Describe any difference from Redis in [Spec.Differs], and add a test to package
// resptest, which runs commands on a real node in both protocol versions.
//
//	{
//		Name: "strlen", Syntax: "key", Arity: 2, Flags: command.Reads | command.Fast, Keys: command.OneKey,
//		Run: handleStrLen, Summary: "Returns the length of a string.",
//	},
//
//	func handleStrLen(c *command.Call) error {
//		got, err := c.Read(coordinator.Query{Key: c.Key(1), NoValues: true}, 0)
//		c.WriteInt(int64(len(got.Own.Data)) + int64(got.OmittedBytes))
//		return err
//	}
//
// # Rules for handlers
//
//   - A handler writes its reply in the order in which the client reads it. If it returns an error, the error
//     replaces anything that it has written. Errors from the cluster can be returned unchanged.
//   - [Call.Args] is valid only until the handler returns. [Call.Key], [Call.Text] and [Call.CopyArg] return
//     copies.
//   - A key can hold several types at the same time. [Call.Read] and [Call.Apply] work on the command's own
//     type, and fail with WRONGTYPE only if the key holds nothing but other types.
//   - A handler calls [Session.Reserve] for memory that grows with the stored data.
package command
