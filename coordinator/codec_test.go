package coordinator

// encodable is what travels between nodes.
type encodable interface{ Append(dst []byte) []byte }
