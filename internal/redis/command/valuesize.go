package command

import (
	"slices"

	"github.com/starling-kv/starling/internal/redis/proto"
)

// CheckValueSize returns an error if a value would exceed the size limit after growing. The argument before
// is its current length, and added is the growth, both in bytes. Adding nothing is always allowed.
func (c *Call) CheckValueSize(before int64, added int) error {
	if added == 0 || before <= int64(c.Env.MaxValue-added) {
		return nil
	}
	return proto.Errorf("string exceeds maximum allowed size: max-value is %d bytes", c.Env.MaxValue)
}

// checkArgumentSizes applies the size limit of a value to the arguments, other than keys, of a command that adds data. The parser's
// limit is not enough: it leaves room for the framing of a RESTORE payload, and does not see the commands of a script.
func (c *Call) checkArgumentSizes(cmd *Spec) error {
	isTooLarge := func(arg []byte) bool { return len(arg) > c.Env.MaxValue }
	if !slices.ContainsFunc(c.Args[1:], isTooLarge) || !cmd.NeedsSpace() || cmd.Name == "restore" { // RESTORE checks its payload's values
		return nil
	}
	keys := cmd.Keys.Positions(c.Args)
	for i := 1; i < len(c.Args); i++ {
		if _, isKey := slices.BinarySearch(keys, i); !isKey && isTooLarge(c.Args[i]) {
			return c.CheckValueSize(0, len(c.Args[i]))
		}
	}
	return nil
}
