package datatypes

import (
	"errors"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/hyperloglog"
	"github.com/starling-kv/starling/internal/redis/proto"
)

// HyperLogLogCommands are the commands that treat a string as a HyperLogLog.
var HyperLogLogCommands = []command.Spec{
	{
		Name: "pfadd", Syntax: "key [element ...]", Arity: -2, Flags: storeFlags | command.Fast, Keys: command.OneKey, Run: handlePFAdd,
		Summary: "Adds elements to a HyperLogLog.",
	},
	{
		Name: "pfcount", Syntax: "key [key ...]", Arity: -2, Flags: command.Reads, Keys: command.AllKeys, Run: handlePFCount,
		Summary: "Estimates the number of distinct elements in HyperLogLogs.", Differs: "The count is not cached in the value.",
	},
	{
		Name: "pfmerge", Syntax: "destkey [sourcekey ...]", Arity: -2, Flags: storeFlags, Keys: command.AllKeys, Run: handlePFMerge,
		Summary: "Adds the elements of other HyperLogLogs to the first.",
	},
}

// readSketch returns the union of the HyperLogLogs in the command's first count arguments, and the state of the first key.
func readSketch(c *command.Call, count int) (union *hyperloglog.Sketch, first coordinator.QueryResult, err error) {
	union = new(hyperloglog.Sketch)
	for i := range count {
		got, err := c.Read(coordinator.Query{Key: c.Key(1 + i)}, 0)
		if err == nil && got.Own.Exists {
			err = union.Merge(got.Own.Data)
		}
		switch {
		case errors.Is(err, hyperloglog.ErrOtherValue):
			return nil, first, proto.Error("WRONGTYPE Key is not a valid HyperLogLog string value.")
		case errors.Is(err, hyperloglog.ErrCorrupt):
			return nil, first, proto.Error("INVALIDOBJ Corrupted HLL object detected")
		case err != nil:
			return nil, first, err
		case i == 0:
			first = got
		}
	}
	return union, first, nil
}

func writeSketch(c *command.Call, sketch *hyperloglog.Sketch, old *coordinator.QueryResult) error {
	value := sketch.Encode()
	if err := c.CheckValueSize(0, len(value)); err != nil {
		return err
	}
	return c.WriteKeepingExpiry(c.Key(1), value, old)
}

func handlePFAdd(c *command.Call) error {
	sketch, old, err := readSketch(c, 1)
	if err != nil {
		return err
	}
	changed := !old.Own.Exists
	for _, element := range c.Args[2:] {
		changed = sketch.Add(element) || changed
	}
	if c.WriteBool(changed); !changed {
		return nil
	}
	return writeSketch(c, sketch, &old)
}

func handlePFCount(c *command.Call) error {
	union, _, err := readSketch(c, len(c.Args)-1)
	if err == nil {
		c.WriteInt(union.Count())
	}
	return err
}

func handlePFMerge(c *command.Call) error {
	union, old, err := readSketch(c, len(c.Args)-1)
	if err != nil {
		return err
	}
	c.WriteOK()
	return writeSketch(c, union, &old)
}
