package kv

// Item names what stands under a key beside its value. The zero Item is the value.
type Item struct {
	Kind ItemKind
	Name string
}

// Of returns the name of the item's record under key.
func (i Item) Of(key Key) Key { return key.Of(i.Kind, i.Name) }

// Verb is what an operation does. It travels between nodes: values are never reused.
type Verb uint8

// The verbs. The coordinator has some of its own, from 6 on.
const (
	VerbSet    Verb = 1 // Value takes the place of what is there
	VerbAdd    Verb = 2 // Amount is added to the number that is there, to 0 if there is none
	VerbRemove Verb = 3 // nothing is there any more
	VerbExpire Verb = 4 // the key ends at Ends, with all that stands under it by then
	VerbSettle Verb = 5 // the key's last item has left, and takes its end along
)

// Op is one operation on what stands under a key.
type Op struct {
	Verb Verb
	Item Item
	// NameTail is the rest of the name, if VerbSet or VerbAdd writes an item with a long name: see [Op.Named].
	NameTail string

	// Of VerbSet:
	Value       []byte
	ContentType string
	Meta        []Meta // sorted by name
	// Exclusive writes only where nothing is shown. Of several such writes at once one
	// succeeds, sometimes none. It needs r + w > n, and who is answered that the outcome
	// is unknown must take it for a no.
	Exclusive bool

	// Amount is what VerbAdd adds, with Whole only where the sum has no fraction.
	Amount Number
	Whole  bool

	// Ends is when a value that VerbSet puts in the key's own place ends, or the whole
	// key after VerbExpire, in Unix milliseconds. 0: never. VerbSettle takes no other end
	// away than this one, if it is given.
	Ends int64
}

// Size returns how many bytes of names and values the operation brings.
func (op Op) Size() int { return len(op.Item.Name) + len(op.NameTail) + len(op.Value) }

// OpDone is what became of an operation.
type OpDone struct {
	Was    bool   // something was shown there before
	Number Number // after VerbAdd
}
