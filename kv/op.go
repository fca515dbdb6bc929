package kv

// Item identifies one element of a collection under a key, such as a set member or a hash field. The zero
// Item denotes the key's own value.
type Item struct {
	Kind ItemKind
	Name string
}

// Of returns the key of the item's record, given the key that the item belongs to.
func (i Item) Of(key Key) Key { return key.Of(i.Kind, i.Name) }

// Verb is the type of an [Op]. Its values are sent between nodes, so they must never be reused.
type Verb uint8

// The types of operations. The coordinator defines more, starting at 6.
const (
	VerbSet    Verb = 1 // replace the current value with Op.Value
	VerbAdd    Verb = 2 // add Op.Amount to the current number, or to 0 if there is none
	VerbRemove Verb = 3 // remove the value or item
	VerbExpire Verb = 4 // make the key and all its items expire at Op.Ends
	VerbSettle Verb = 5 // clear the key's expiry, because its last item was removed
)

// Op is one operation on a key's value or on one of its items.
type Op struct {
	Verb Verb
	Item Item
	// NameTail is the rest of the name, if VerbSet or VerbAdd writes an item with a long name: see [Op.Named].
	NameTail string

	// Value, ContentType and Meta are the data that VerbSet writes.
	Value       []byte
	ContentType string
	Meta        []Meta // sorted by name
	// Exclusive makes VerbSet succeed only if there is no visible value. Among several concurrent exclusive
	// writes, at most one succeeds. It requires r + w > n, and a client must treat an unknown outcome as a
	// failure.
	Exclusive bool

	// Amount is the number that VerbAdd adds. If Whole is set, the operation fails unless the sum is an
	// integer.
	Amount Number
	Whole  bool

	// Ends is an expiry time in Unix milliseconds, or 0 for never. With VerbSet it applies to the key's own
	// value, and with VerbExpire to the whole key. With VerbSettle, a nonzero Ends clears the key's expiry
	// only if the two are equal.
	Ends int64
}

// Size returns the total length in bytes of the operation's item name and value.
func (op Op) Size() int { return len(op.Item.Name) + len(op.NameTail) + len(op.Value) }

// OpDone is the result of an [Op].
type OpDone struct {
	Was    bool   // whether the value or item existed before the operation
	Number Number // the number after a VerbAdd
}
