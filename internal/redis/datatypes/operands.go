package datatypes

import (
	"errors"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/kv"
)

// This file reads the operands of unions, intersections and differences. The result of the last two is a subset of one
// operand, the base. Only the base must be listed. In larger operands, it is enough to look up the base's members.

const (
	// maxSmallOperand is the number of members up to which the first read returns a whole operand.
	maxSmallOperand = 64
	// lookupCost is about how many members can be listed in the time that it takes to look one up.
	lookupCost = 2
	// prefixGrowth is the factor by which a count with a limit enlarges the part of the base that it examines.
	prefixGrowth = 8
)

// operand is one of the sets or sorted sets that a command combines.
type operand struct {
	key     kv.Key
	kind    kv.ItemKind
	members []entry // those that have been read, in bytewise order
	isWhole bool    // all members have been read
	counted int     // the number of members, or 0 if they have not been counted
}

// baseFinder returns the base among the operands. A union has no base, and so a nil baseFinder.
type baseFinder func(*command.Call, []operand) (*operand, error)

func findFirst(_ *command.Call, operands []operand) (*operand, error) { return &operands[0], nil }

func findSmallest(c *command.Call, operands []operand) (*operand, error) {
	hasSmall := slices.ContainsFunc(operands, func(o operand) bool { return o.isWhole })
	var smallest *operand
	for i := range operands {
		o := &operands[i]
		if hasSmall && !o.isWhole {
			continue
		}
		if err := o.countMembers(c); err != nil {
			return nil, err
		}
		if smallest == nil || o.counted < smallest.counted {
			smallest = o
		}
	}
	return smallest, nil
}

// readOperands reads at least those members of the named keys that the base has too.
func readOperands(c *command.Call, names [][]byte, kind kv.ItemKind, findBase baseFinder) ([]operand, error) {
	if findBase == nil {
		return openOperands(c, names, kind, 0)
	}
	operands, err := openOperands(c, names, kind, maxSmallOperand+1)
	if err != nil {
		return nil, err
	}
	base, err := findBase(c, operands)
	if err != nil {
		return nil, err
	}
	return operands, matchBase(c, operands, base, 0)
}

// openOperands checks the type of each key, and lists up to limit members, or all if limit is 0. A set may take the
// place of a sorted set.
func openOperands(c *command.Call, names [][]byte, kind kv.ItemKind, limit int) ([]operand, error) {
	operands := make([]operand, len(names))
	for i, name := range names {
		o := &operands[i]
		o.key, o.kind = kv.Key{Bucket: c.Bucket(), Name: string(name)}, kind
		err := o.listMembers(c, limit)
		if kind == kv.ItemZSet && errors.Is(err, proto.ErrWrongType) {
			o.kind = kv.ItemSet
			err = o.listMembers(c, limit)
		}
		if err != nil {
			return nil, err
		}
	}
	return operands, nil
}

// matchBase lists up to limit members of the base, or all if limit is 0, and finds them in the other operands.
func matchBase(c *command.Call, operands []operand, base *operand, limit int) error {
	err := base.listMembers(c, limit)
	for i := 0; i < len(operands) && err == nil; i++ {
		if o := &operands[i]; o != base && !o.isWhole {
			err = o.findMembers(c, base.members)
		}
	}
	return err
}

func (o *operand) listMembers(c *command.Call, limit int) (err error) {
	if !o.isWhole {
		o.members, err = listItems(c, o.key, coordinator.Range{Kind: o.kind, Limit: limit}, o.kind == kv.ItemSet)
		o.isWhole = err == nil && (limit == 0 || len(o.members) < limit)
	}
	return err
}

func (o *operand) countMembers(c *command.Call) error {
	if o.isWhole {
		o.counted = len(o.members)
	}
	if o.isWhole || o.counted > 0 {
		return nil
	}
	n, err := c.Count(o.key, o.kind)
	o.counted = int(n)
	return err
}

// findMembers reads those of the wanted members that o has, or all its members if that is cheaper.
func (o *operand) findMembers(c *command.Call, wanted []entry) error {
	if len(wanted) > maxSmallOperand {
		if err := o.countMembers(c); err != nil {
			return err
		}
		if o.counted <= lookupCost*len(wanted) {
			return o.listMembers(c, 0)
		}
	}
	names := make([][]byte, len(wanted))
	for i := range wanted {
		names[i] = []byte(wanted[i].Name)
	}
	found, err := readItems(c, o.key, o.kind, names...)
	if err != nil {
		return err
	}
	o.members = slices.Clone(slices.DeleteFunc(found, func(m entry) bool { return !m.Exists }))
	return c.Reserve(itemsMemory(o.members))
}

// countCommon counts the members that are in all named keys. It may stop once it has found limit members.
func countCommon(c *command.Call, names [][]byte, kind kv.ItemKind, limit int64) (int64, error) {
	operands, err := openOperands(c, names, kind, maxSmallOperand+1)
	if err != nil {
		return 0, err
	}
	base, err := findSmallest(c, operands)
	if err != nil {
		return 0, err
	}
	for prefix := max(limit, maxSmallOperand); ; prefix *= prefixGrowth {
		if prefix > int64(base.counted/prefixGrowth) {
			prefix = 0
		}
		if err := matchBase(c, operands, base, int(prefix)); err != nil {
			return 0, err
		}
		if n := int64(len(intersectSets(listMemberNames(operands)))); n >= limit || base.isWhole {
			return n, nil
		}
	}
}

func listMemberNames(operands []operand) [][]string {
	sets := make([][]string, len(operands))
	for i, o := range operands {
		for _, m := range o.members {
			sets[i] = append(sets[i], m.Name)
		}
	}
	return sets
}
