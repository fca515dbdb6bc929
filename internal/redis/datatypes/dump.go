package datatypes

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"hash/crc32"
	"slices"

	"github.com/starling-kv/starling/coordinator"
	"github.com/starling-kv/starling/internal/base/wire"
	"github.com/starling-kv/starling/internal/exportfile"
	"github.com/starling-kv/starling/internal/redis/command"
	"github.com/starling-kv/starling/internal/redis/proto"
	"github.com/starling-kv/starling/internal/redis/queues"
	"github.com/starling-kv/starling/kv"
)

// A payload of DUMP consists of dumpMagic, a version byte, one or more parts, and the big-endian CRC-32 of all that. A part is
// a [kv.ItemKind], a name and data, the last two with their lengths. It holds a string, a field, a member, an element of a list,
// or a line of a stream's export. Payloads come from clients, so they contain no stored records, which could not be validated.
//
// Clients may keep payloads, so later releases must read this version.
const (
	dumpMagic   = "STARLING"
	dumpVersion = 1
)

const (
	errBadPayload = proto.Error("ERR DUMP payload version or checksum are wrong")
	errBadParts   = proto.Error("ERR Bad data format")
	noteDump      = "Payloads work only in Starling: see [below](#dump-and-restore)."
)

// DumpCommands are DUMP and RESTORE.
var DumpCommands = []command.Spec{
	{
		Name: "dump", Syntax: "key", Arity: 2, Flags: command.Reads | command.RunsAtHome, Keys: command.OneKey,
		Run: handleDump, Summary: "Serializes a key for RESTORE.", Differs: noteDump,
	},
	{
		Name: "restore", Syntax: "key ttl serialized-value [REPLACE] [ABSTTL] [IDLETIME seconds] [FREQ frequency]", Arity: -4,
		Flags: storeFlags, Keys: command.OneKey,
		Run: handleRestore, Summary: "Creates a key from the result of DUMP.", Differs: noteDump,
	},
}

func handleDump(c *command.Call) error {
	kinds, err := c.KindsOf(c.Key(1))
	if err != nil {
		return err
	}
	payload := append([]byte(dumpMagic), dumpVersion)
	for _, kind := range slices.Sorted(slices.Values(kinds)) {
		err := dumpParts(c, c.Key(1), kind, func(name string, data []byte) {
			payload = wire.AppendBytes(wire.AppendString(append(payload, byte(kind)), name), data)
		})
		if err != nil {
			return err
		}
	}
	if len(payload) == len(dumpMagic)+1 {
		c.WriteNull()
		return nil
	}
	c.WriteBulk(binary.BigEndian.AppendUint32(payload, crc32.ChecksumIEEE(payload)))
	return c.Reserve(len(payload))
}

// dumpParts calls add for each part of a key that has the given kind.
func dumpParts(c *command.Call, key kv.Key, kind kv.ItemKind, add func(name string, data []byte)) error {
	switch kind {
	case 0:
		got, err := c.Read(coordinator.Query{Key: key}, 0)
		if got.Own.Exists {
			add("", got.Own.Data)
		}
		return err
	case kv.ItemList:
		elements, err := queues.ReadList(c, key)
		for _, e := range elements {
			add("", e)
		}
		return err
	case kv.ItemStream:
		return dumpStream(c, key, add)
	case kv.ItemSet, kv.ItemHash, kv.ItemZSet:
		items, err := listItems(c, key, coordinator.Range{Kind: kind}, false)
		for i := range items {
			add(items[i].Name, items[i].Data)
		}
		return err
	case kv.ItemReceipt:
	}
	return nil
}

func dumpStream(c *command.Call, key kv.Key, add func(name string, data []byte)) error {
	var at exportfile.Position
	for part := 0; part == 0 || at.More; part++ {
		line, next, err := queues.Export(c, key, kv.ItemStream, at)
		if err != nil {
			return err
		}
		if at = next; line.Type == "" {
			continue
		}
		line.Key, line.Part = "-", part // a valid line needs a key
		text, err := exportfile.Encode(line)
		if err = cmp.Or(err, c.Reserve(len(text))); err != nil {
			return err
		}
		add("", text)
	}
	return nil
}

// dumpContents is a decoded payload.
type dumpContents struct {
	writes   opSet // the string, fields and members
	elements [][]byte
	stream   []*exportfile.Line
}

// unwrapPayload verifies a payload, and returns its encoded parts.
func unwrapPayload(payload []byte) ([]byte, error) {
	switch end := len(payload) - crc32.Size; {
	case !bytes.HasPrefix(payload, []byte(dumpMagic)):
		return nil, errBadPayload + ": the payload is not from Starling's DUMP; to copy keys from Redis, use starling import"
	case end <= len(dumpMagic)+1 || crc32.ChecksumIEEE(payload[:end]) != binary.BigEndian.Uint32(payload[end:]):
		return nil, errBadPayload + ": the payload is damaged; pass the reply of DUMP on as binary data"
	case payload[len(dumpMagic)] != dumpVersion:
		return nil, errBadPayload + ": the payload is from a later release; upgrade this cluster"
	default:
		return payload[len(dumpMagic)+1 : end], nil
	}
}

func decodePayload(c *command.Call, payload []byte) (d dumpContents, err error) {
	parts, err := unwrapPayload(payload)
	for rd := wire.NewReader(parts); err == nil && rd.Len() > 0; err = c.Reserve(itemOverhead) {
		kind, name, data := kv.ItemKind(rd.Byte()), rd.String(len(parts)), rd.Bytes(len(parts))
		if !d.addPart(kind, name, data) || rd.Err() != nil {
			return d, errBadParts
		}
		if kind == kv.ItemStream { // its data is a line of an export, which holds several values
			continue
		}
		if err := c.CheckValueSize(0, max(len(name), len(data))); err != nil {
			return d, err
		}
	}
	return d, err
}

// addPart reports whether the part is valid.
func (d *dumpContents) addPart(kind kv.ItemKind, name string, data []byte) bool {
	switch op := (coordinator.Op{Verb: coordinator.VerbSet, Value: data}); kind {
	case 0:
		d.writes.putOp(op)
	case kv.ItemSet:
		d.writes.putOp(addMemberOp(name))
	case kv.ItemHash:
		d.writes.putOp(itemOp(op, kind, name))
	case kv.ItemZSet:
		d.writes.putOp(itemOp(op, kind, name))
		_, err := kv.ParseNumber(string(data))
		return err == nil
	case kv.ItemList:
		d.elements = append(d.elements, data)
	case kv.ItemStream:
		line, err := exportfile.ParseLine(data)
		d.stream = append(d.stream, line)
		return err == nil && (line.Stream != nil || line.Group != nil)
	case kv.ItemReceipt:
	}
	return kind == 0 || slices.Contains(kv.CollectionKinds(), kind)
}

// replaceKey writes lists and streams first, because they refuse a key that holds another type.
func (d *dumpContents) replaceKey(c *command.Call, key kv.Key) error {
	err := queues.ReplaceWithList(c, key, d.elements)
	for i := 0; i < len(d.stream) && err == nil; i++ {
		err = queues.Import(c, key, d.stream[i])
	}
	if err == nil && len(d.writes.ops) > 0 {
		_, err = c.Mutate(key, coordinator.PreconditionNone, d.writes.ops...)
	}
	return err
}

func parseRestoreOptions(c *command.Call) (replaces bool, unit timeUnit, err error) {
	unit = timeUnits["PX"]
	for i, hint := 4, ""; i < len(c.Args) && err == nil; i++ {
		switch name := command.Lower(c.Args[i]); {
		case name == "replace":
			replaces = true
		case name == "absttl":
			unit.absolute = true
		case (name == "idletime" || name == "freq") && i+1 < len(c.Args) && cmp.Or(hint, name) == name:
			i++
			hint, err = name, checkEvictionHint(name, c.Args[i])
		default:
			err = proto.ErrSyntax
		}
	}
	return replaces, unit, err
}

// checkEvictionHint validates IDLETIME or FREQ. They have no effect, because keys are never evicted.
func checkEvictionHint(option string, arg []byte) error {
	n, err := proto.ParseInteger(arg)
	switch {
	case option == "freq" && (n < 0 || n > 255):
		return proto.Errorf("Invalid FREQ value, must be >= 0 and <= 255")
	case n < 0:
		return proto.Errorf("Invalid IDLETIME value, must be >= 0")
	}
	return err
}

// parseRestoreExpiry returns 0 for a key that does not expire.
func parseRestoreExpiry(c *command.Call, unit timeUnit) (int64, error) {
	switch ttl, err := c.Int(2); {
	case err != nil || ttl == 0:
		return 0, err
	case ttl < 0:
		return 0, proto.Errorf("Invalid TTL value, must be >= 0")
	}
	return parseExpiry(c, 2, unit)
}

func handleRestore(c *command.Call) error {
	key := c.Key(1)
	replaces, unit, err := parseRestoreOptions(c)
	if err != nil {
		return err
	}
	if _, exists, err := readKeyInfo(c, key); err != nil {
		return err
	} else if exists && !replaces {
		return proto.Error("BUSYKEY Target key name already exists.")
	}
	expiry, err := parseRestoreExpiry(c, unit)
	if err != nil {
		return err
	}
	contents, err := decodePayload(c, c.CopyArg(3))
	if err != nil {
		return err
	}
	if err = contents.replaceKey(c, key); err == nil && expiry != 0 {
		_, err = setExpiry(c, key, expiry)
	}
	c.WriteOK()
	return err
}
