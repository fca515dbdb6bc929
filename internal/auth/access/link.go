package access

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/starling-kv/starling/kv"
)

// A link's token is not in the [Table]. Its hash is stored with the link, so that it ends with the link and is in no backup.
const (
	linkPrefix     = "sl_"
	linkNameLength = len(linkPrefix) + 16
)

// NewLinkToken returns the text of a token for the link with the given ID.
func NewLinkToken(id uint64, random []byte) string {
	return fmt.Sprintf("%s%016x%x", linkPrefix, id, random)
}

// ParseLinkID returns the ID of the link that a token claims to belong to, or 0 if it is another kind of token.
func ParseLinkID(token string) uint64 {
	if len(token) <= linkNameLength || !strings.HasPrefix(token, linkPrefix) {
		return 0
	}
	id, _ := strconv.ParseUint(token[len(linkPrefix):linkNameLength], 16, 64) // 0 if it is not hex
	return id
}

// LinkID returns the ID in the client's token. It can be trusted once [Session.Authorize] has granted the role [Link].
func (v *Session) LinkID() uint64 { return ParseLinkID(string(v.presented)) }

func (v *Session) authorizeLink(bucket string) error {
	if v.LinkID() != 0 && v.gate.cfg.CheckLinkToken != nil {
		return v.gate.cfg.CheckLinkToken(bucket, string(v.presented))
	}
	if _, err := v.identify(); err != nil {
		return err
	}
	return &kv.Error{Code: kv.CodeLacksRole, Message: "this needs the role link, which only another cluster has: see starling link add"}
}
