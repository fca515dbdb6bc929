package coordinator

// encodable is a message that can be sent between nodes.
type encodable interface{ Append(dst []byte) []byte }
