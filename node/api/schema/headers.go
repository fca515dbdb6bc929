package schema

// Header fields of our own. A request may carry the first three and any number
// of metadata fields; one that carries another of this family is refused,
// because a misspelt context would be a write without one.
const (
	HeaderContext    = "X-Starling-Context"
	HeaderWriteID    = "X-Starling-Write-Id"
	HeaderAttempt    = "X-Starling-Attempt"
	HeaderMetaPrefix = "X-Starling-Meta-"
	HeaderPrefix     = "X-Starling-"
	HeaderSiblings   = "X-Starling-Siblings"
	HeaderAcked      = "X-Starling-Acked"
	HeaderHinted     = "X-Starling-Hinted"
	HeaderChecksum   = "X-Starling-Checksum"
	HeaderExpires    = "X-Starling-Expires"
	HeaderDot        = "X-Starling-Dot"
	HeaderSibling    = "X-Starling-Sibling"
)
